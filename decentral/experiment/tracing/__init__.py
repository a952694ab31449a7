"""Trace files of runs."""
