"""The user's optimizer, closures and schedulers, as a method steps them. Begin with `user_optimizer.py`.

user_optimizer.py      lets an algorithm take its local steps with the user's optimizer
inner_optimizers.py    optimizers that hold others, and a list of optimizers as one
local_parameters.py    trains the parameters that stay each rank's own
closures.py            repeats the closure of `optimizer.step` at other weights
schedulers.py          the user's learning rate schedulers
"""
