"""Nodes with several ranks: each rank has a copy of the model, and exchanges only its share of it with other nodes.

Begin with `share.py`. `divided_optimizer.py` divides the optimizer's state among the ranks, when that state is sent or
saved. `launch/nodes/` connects the ranks.
"""
