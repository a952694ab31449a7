"""Spanning trees for an all-reduce on any connected graph: their packing into the links, and its time.

packing     weighted trees, and the timetable of an all-reduce along them; begin here
hops        one node's transfers in that timetable
timing      the virtual time of the timetable
routes      the edges that gradients may use, as `reading` finds them in a section, or `graphs` in a graph
network     those edges with their bandwidths and latencies, and the nodes' uplinks
planner     packs trees into a network, with the other files
"""
