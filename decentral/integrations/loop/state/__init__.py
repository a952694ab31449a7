"""Saving and loading in a wrapped script. Begin with `saved_state.py`, and then read `new_start.py`.

saved_state.py               the algorithm's state, as `decentral.state_dict` returns it
distributed_checkpoint.py    the same state within `torch.distributed.checkpoint`, with `checkpoint_planners.py`
load_detection.py            notices that the script has loaded weights
new_start.py                 restarts the algorithm from loaded weights, after a vote (`start_agreement.py`)
load_within_round.py         keeps loaded weights, for methods that need no restart
newest_state.py              brings all nodes to the newest checkpoint that any node has loaded
shared_state.py              what a node that comes back takes from a neighbor besides the trained parameters
"""
