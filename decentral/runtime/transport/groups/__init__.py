"""Collectives: operations of several ranks together, such as a sum. Begin with `collectives.py`.

collectives.py           the interfaces `ProcessGroup` and `WorldGroup`, and their form over gloo
shared_memory_group.py   ranks on one host, with `barrier.py`
linked_group.py          nodes that all have TCP links to each other
graph_group.py           nodes that have only the edges of their graph, along a `spanning_tree.py`
node_ranks.py            the ranks of one node
gather.py                the effect `Gather`, over any of these groups
tree_messages.py         messages up and down a tree, for checkpoints
"""
