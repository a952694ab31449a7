"""The two training loops of experiments, and the nodes that they step.

Begin with `loop.py`, which trains in rounds; `asynchronous_loop.py` is its counterpart for asynchronous methods. Both
step the nodes of `hosted_nodes.py`. `hosted_rank.py` steps a real rank's node, with `ddp.py` for the DDP baseline and
`hosted_share.py` for a node of several ranks. `simulated_nodes.py` steps the nodes of a simulator.
"""
