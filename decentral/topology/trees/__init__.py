"""Spanning trees for an all-reduce on any connected graph: their packing into the links, and its time."""
