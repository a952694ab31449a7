"""The data of a wrapped loop: each sample once in an epoch, and a position that outlasts a process.

sampler.py    `decentral.EpochSampler`, whose batches the nodes divide as they go
feed.py       takes batches from a loader, and keeps the node's position in it
epochs.py     `optimizer.epoch`: loops of steps that last until all nodes' batches are used

`runtime/coordination/data_position.py` has the rule by which nodes divide the batches.
"""
