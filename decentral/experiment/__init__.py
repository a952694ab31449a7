"""Experiments: prepare, run, evaluate, compare, tune and resume them, and export their models.

Begin with `run.py`, which runs one method that `setup/` has prepared. `main_method.py` and `simulation.py` record such
a run in its folder, and `comparison/` makes many. The `__init__.py` of each other folder says what is in it.
"""
