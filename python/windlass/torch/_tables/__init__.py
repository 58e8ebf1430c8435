"""The lookups, gradients and optimizer steps of embedding tables."""
