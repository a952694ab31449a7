"""Saving and loading in a wrapped script. Begin with `saved_state.py`.

saved_state.py               the algorithm's state, as `decentral.state_dict` returns it
distributed_checkpoint.py    the same state within `torch.distributed.checkpoint`, with `checkpoint_planners.py`
votes.py                     finds out whether all ranks load or save
newest_state.py              brings all nodes to the newest checkpoint that any node has loaded
shared_state.py              what a node that rejoins takes from a neighbor besides the trained parameters
"""
