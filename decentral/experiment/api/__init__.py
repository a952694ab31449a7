"""Experiments from Python: what `import decentral` offers for scripts and notebooks.

Begin with `experiments.py`, which has `simulate`, `train` and `speedup`. `settings.py` loads their experiment,
`processes.py` starts real ranks through a child process, and `progress.py` draws bars in a notebook. They return the
`RunResult` or `ComparisonResult` of `results.py`. `graph.py` has `decentral.Graph`.
"""

from decentral.config.operating_system import exit_on_windows

exit_on_windows()
