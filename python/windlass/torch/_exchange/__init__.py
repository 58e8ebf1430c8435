"""Exchanges a model's gradients or updates, in the way that each strategy requires."""
