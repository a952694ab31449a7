"""Checks and applies the settings of local training: what a node does alone, apart from exchanges with neighbors.

Begin with `setup.py`, which applies all settings to a method before a run. The other files handle one setting each.
"""
