"""The benchmarks of `decentral bench`. A subject is one of the things that a benchmark measures, a row of its table.

- `step.py` times a training step; begin there. `step_subjects.py`, `baselines.py` and `own_loop.py` build its subjects.
- `large.py` measures methods with the large model of `large_model.py`.
- `cluster.py` measures the share of steps that methods keep on a network.
- `memory.py` measures peak memory, which `resident_memory.py` reads from Linux.
- `compression.py` times compressors, and `startup.py` the start of the program.
- `byzantine.py` is a program of its own, which tabulates robust aggregation rules against attacks.
"""
