"""`decentral speedup`: several methods at several seeds, with equal budgets and tuning. Begin with `compare.py`."""
