"""The experiment on which the sweeps of the tests build."""

BASE = {"nodes": 2, "batch_size": 12, "rounds": 4, "data": "digits", "model": "linear", "algorithm": "dsgd"}
BASE |= {"topology": "ring", "diagnostics": []}
