"""What transfers need if the model is on an accelerator.

Begin with `devices.py`, which selects the device. NCCL's transfers run on the stream of `streams.py`, and
`transfer_watch.py` keeps their deadlines. Other links copy through CPU memory, which `pinned_memory.py` locks.
"""
