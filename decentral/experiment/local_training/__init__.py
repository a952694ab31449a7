"""Fits what a node does alone to a method and its task: one file for each key, and `setup.py` for all of them."""
