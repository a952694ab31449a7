"""How nodes go on without a neighbor, and take it back, under `transport.survive`.

`membership.py` makes every decision, and `surviving_neighbors.py` connects it to real links and threads.
"""
