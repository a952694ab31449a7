"""The user's module as one vector, and the average of all nodes' models. Begin with `flat_model.py`."""
