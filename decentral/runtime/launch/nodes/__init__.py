"""How the ranks of a job form nodes of several ranks. Begin with `forming.py`.

Each rank then has a `World` of its counterparts: the ranks of the same index in all nodes, numbered by node. They run
the method among themselves, on their share of the model.
"""
