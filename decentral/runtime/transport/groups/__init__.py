"""Collectives of several ranks: over gloo, through shared memory, or along the graph. Begin with `collectives.py`."""
