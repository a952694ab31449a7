"""The average of all nodes' models, for `decentral.evaluate_averaged`. Begin with `model_average.py`."""
