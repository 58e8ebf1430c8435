"""Partitions a script's data loaders."""
