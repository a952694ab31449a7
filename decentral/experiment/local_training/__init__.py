"""Checks and applies the settings of local training: what a node does alone, apart from exchanges with neighbors.

Begin with `setup.py`, which applies all settings to a method before a run. Most other files handle one setting each,
such as batch sizes, data order, regularizers, sparsity or weight matching. `batch_meter.py` reports batch sizes during
a run, and `pilot.py` records the gradient norms from which a schedule of learning rates is refined.
"""
