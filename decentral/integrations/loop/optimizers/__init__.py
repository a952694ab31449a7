"""What scripts do with their optimizers, beyond a plain step.

inner_optimizers.py    optimizers that hold others, and a list of optimizers as one
closures.py            repeats the closure of `optimizer.step` at other weights
schedulers.py          the user's learning rate schedulers
plateau.py             gives `ReduceLROnPlateau` the same metric on all ranks
"""
