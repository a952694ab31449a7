"""A model of which several ranks of a node have copies, and each rank exchanges only its share with other nodes.

Begin with `share.py`. `divided_optimizer.py` does the same for the optimizer's state, when that is sent or saved.
`launch/nodes/` connects the ranks.
"""
