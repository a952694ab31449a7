"""Graphs in files: edge lists, matrices, DOT, and the formats of NetworkX."""
