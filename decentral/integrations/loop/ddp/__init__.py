"""A wrapped loop under torch's DDP (`algorithm="ddp"`), or without messages (`"none"`). Begin with `plain_rounds.py`.

plain_rounds.py      the rounds of these two methods
ddp_reducer.py       drives torch's DDP from the forward and backward passes of the user's loop
node_gradients.py    DDP among the ranks of one node, below any other method
"""
