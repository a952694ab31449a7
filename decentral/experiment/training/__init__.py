"""Models, objectives, local optimizers, and the training loops."""
