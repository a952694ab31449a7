"""Trace files, which show what each rank of a run spent its time on (`decentral train --trace`).

Begin with `recording.py`, which records a rank's `Timeline` during the run. `files.py` writes, reads and merges the
files, and `summary.py` computes the figures that `decentral trace` prints.
"""
