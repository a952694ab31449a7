"""What the nodes of an experiment learn: their models, objectives and local optimizers.

Begin with `task.py`, which holds the data and the initial model, and builds each node's objective. `objective.py`
computes the gradients, `optimizer.py` builds the local optimizer, and `models.py` the model.
"""
