"""Nodes with several ranks: each rank has a copy of the model, and exchanges only its share of it with other nodes.

Begin with `share.py`. `divided_optimizer.py` divides the optimizer's state among the ranks, when that state is sent or
saved. `launch/nodes/` connects the ranks.

A *share* is a shard. The ranks agree on every value that steers their control flow and could differ between them, such
as the job's step or whether a step is skipped. Otherwise they would enter different collectives.
"""
