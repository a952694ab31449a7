"""Checkpoints of runs: when they are written, where, and how runs resume."""
