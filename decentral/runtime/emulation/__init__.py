"""Slows the messages between processes of one machine to the rates and latencies of a network, without root rights.

Begin with `paced_links.py`, which delays the frames between neighbors. `paced_groups.py` delays collectives.
Where the graph is the network, `graph_pacer.py` computes the times for both.
"""
