"""A wrapped loop under torch's DDP (`ddp`, `tree-allreduce`), or without messages (`none`).

plain_rounds.py      the rounds of these methods; begin here
ddp_reducer.py       drives torch's DDP from the forward and backward passes of the user's loop
shard_gradients.py   takes its place under `tree-allreduce` if FSDP2 divides the model
node_gradients.py    DDP among the ranks of one node, below any other method
"""
