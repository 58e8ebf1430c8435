"""Ordinary PyTorch scripts, each of which must give the same result on n workers as in one process.

A case is a function that trains a model and returns modules, tensors or numbers by name. `runner.py` runs
many cases in one launch, because importing PyTorch takes longer than training them.
"""
