"""How the user's loop drives a node: `rounds.py` runs one round, and `step_loop.py` is `optimizer.steps`."""
