"""Runs the methods `ddp` and `tree-allreduce` by torch's DistributedDataParallel, for experiments and `wrap`.

Begin with `ddp_node.py`, the `Node` that steps the optimizer. `ddp_communication.py` builds torch's DDP from the
method's options, and `ddp_shared_memory.py` averages its gradients over this package's own process groups.
`tree_communication.py` gives it the hook of `tree-allreduce` instead, and `communication_building.py` chooses.
`rank_counts.py` finds out whether all ranks have taken the same steps.
"""
