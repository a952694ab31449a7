"""`decentral export`: one model of a run, as a file or a folder.

Begin with `export.py`, which reads a run's models and selects or averages them. `matched_export.py` adds weight
matching before the average, and `pretrained_export.py` writes a folder for `from_pretrained`.
"""
