"""Supervisors, which start a failed rank again, and what they share. Begin with `independent_ranks.py`."""
