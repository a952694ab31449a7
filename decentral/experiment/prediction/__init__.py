"""Predictions of a method's step time, traffic and memory, as `decentral explain` prints them.

Begin with `plan.py`, which makes dry runs of a prepared method. `step_time.py` turns their bytes into seconds, by the
rates that `machine_probe.py` measures. `token_traffic.py` counts the bytes of token methods, which a dry run of one
node cannot. `comparison.py` simulates a measured comparison again in virtual time. `pilot.py` records the gradient
norms from which a schedule of learning rates is refined.
"""
