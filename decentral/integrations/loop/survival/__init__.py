"""What a script needs under `survive`. Begin with `policy.py`, which the session chooses in place of `FailFast`.

step_loop.py       `optimizer.steps` at a node that may be evicted, and rejoin
ddp_watcher.py     the watcher of `tree-allreduce`, and gradients.py its reducer
newest_state.py    a node that comes to a running job with a newer checkpoint
early_exit.py      a script that ends before its job
last_model.py      saves the model if the node that should save it is gone
"""
