"""How an experiment gives a rate or a latency for each link, and what `link_matrices.py` reads from that."""

Cell = float | str | None
MatrixSource = str | list[Cell | list[Cell]]
"""The path of a table, its rows, or its diagonal alone."""
Matrix = list[list[float | None]]
"""Bits per second or seconds one way, by sender and receiver; None where nothing is given."""
