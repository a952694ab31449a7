"""Trains the nodes of an experiment: their models, objectives and local optimizers, and the two training loops.

Begin with `loop.py`, which trains in rounds; `asynchronous_loop.py` is its counterpart for asynchronous methods. Both
step the nodes of `hosted_nodes.py`, whose gradients `objective.py` computes. `task.py` holds the data and the initial
model, and builds each node's objective. `hosted_rank.py` steps a real rank's node, with `ddp.py` for the DDP baseline
and `hosted_share.py` for a node of several ranks. `simulated_nodes.py` steps the nodes of a simulator.
"""
