"""Experiments: prepare, run, evaluate, compare, tune and resume them, and export their models.

Begin with `run.py`, which runs one method. `main_method.py` and `simulation.py` record such a run in its folder.

one run      preparation/          checks the settings, and makes a method ready to run
             tasks/                what is learned: data, model, objective and local optimizer
             loops/                the training loops, in rounds and asynchronous
             scoring/              evaluations and diagnostics
             launching/            starts, supervises and resumes the processes of a real run
its files    results/, checkpoint/, exporting/, tracing/, report/
many runs    comparison/           several methods on one experiment, with tuning
             sweep/                a grid of settings
             script_comparison/    several methods on a user's own script
             chaos/                runs with injected faults
no training  prediction/, benchmarks/
from Python  api/
"""
