"""`decentral speedup`: runs several methods at several seeds, and compares them.

Begin with `compare.py`, which performs and records the runs. `budget.py` gives every method the same time, `tuning.py`
and `search.py` choose each method's settings, `finished_runs.py` lets `--resume` skip what is done, and `limit.py` adds
all-reduce over a network that costs nothing.
"""
