"""Whole jobs under faults: meetings, the store's replicas, memberships, and streams or rounds. Begin with `rank.py`."""
