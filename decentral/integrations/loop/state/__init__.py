"""Saving and loading: `saved_state.py` has the algorithm's state, and `new_start.py` follows a load of weights."""
