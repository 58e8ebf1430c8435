"""Models and training state in any framework, and how they are saved."""
