"""Whole jobs under faults, whose ranks run an ordinary script with streams or in rounds. Begin with `training.py`."""
