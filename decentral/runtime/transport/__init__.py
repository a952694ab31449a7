"""Links between nodes, and what they carry."""
