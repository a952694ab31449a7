"""`decentral sweep`: repeats a comparison for each combination of the values of some keys.

Begin with `cells.py`, which lists these combinations. `folder.py` records them and their outcomes, and `workers.py`
runs them on this machine's cores and GPUs. `launching/sweep.py` is the command, and `report/joint_report.py` reads
the results.
"""
