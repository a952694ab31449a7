"""Gossip that withstands Byzantine nodes: aggregation rules, and attacks to test them with."""
