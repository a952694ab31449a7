"""`decentral export`: one model of a run, as a file or a folder. Begin with `export.py`."""
