"""Presents modules, optimizers and schedulers to the strategies."""
