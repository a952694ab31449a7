"""A wrapped loop under torch's DDP (`ddp`, `tree-allreduce`), or without messages (`none`).

ddp_replica.py       the `Replica` of these methods; begin here
ddp_watcher.py       their `Watcher`, which keeps the models equal when a script skips steps
ddp_reducer.py       drives torch's DDP from the forward and backward passes of the user's loop
bucket_gradients.py  takes its place under `tree-allreduce` with FSDP2 or `survive`
node_gradients.py    DDP among the ranks of one node, below any other method
"""
