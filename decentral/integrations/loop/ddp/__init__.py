"""The same loop under torch's DDP, or without messages. Begin with `plain_rounds.py`.

`node_gradients.py` is DDP among the ranks of one node, below any other method.
"""
