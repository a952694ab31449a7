"""Finds out what a wrapped script does, and tells its `Replica`. Begin with `watcher.py`.

watcher.py            begins and ends the rounds, and asks the parts below before and after each
script_hooks.py       the hooks on module and optimizer, by which the script reaches the watcher
load_detection.py     notices that the script has loaded weights
new_start.py          keeps loaded weights, and restarts the method from them after a vote
weight_copies.py      finds the tensors of a method's state that derive from the weights
reset_watch.py        notices that the script has initialized parameters anew
scaling_watch.py      measures how much the script has clipped its gradients

These only warn or refuse:

first_gradient.py     a first step without a gradient, or with the same samples at two nodes
common_values.py      learning rates, buffers or numbers of steps that differ between nodes
unused_gradients.py   many gradients without any step
first_backward.py     a few gradients without any step
batch_sizes.py        batches of very different sizes
script_collectives.py a collective of the script that cannot complete
step_guard.py         steps of other optimizers on a wrapped model
lone_parameters.py    parameters that are in no wrapped optimizer
"""
