"""What `decentral.wrap` makes of its arguments, and what it refuses. Begin with `plans.py`."""
