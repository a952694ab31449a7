"""What is measured of models and data, outside the training time. Begin with `evaluation.py`."""
