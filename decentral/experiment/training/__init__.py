"""Trains the nodes of an experiment: their models, objectives and local optimizers, and the two training loops.

Begin with `loop.py`, which trains in rounds; `asynchronous_loop.py` is its counterpart for asynchronous methods. Both
step the nodes of `hosted_nodes.py`, whose gradients `objective.py` computes. `task.py` holds the data and the initial
model, and builds each node's objective. `ddp.py` hosts the DDP baseline, and `hosted_share.py` a node of several ranks.
"""
