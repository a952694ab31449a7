"""The documents in a run folder, and the numbers that are computed from them.

Begin with `run_folder.py`, which creates a folder and writes its files, and with `comparison.py`, the document from
which tables and reports are made. The numbers flow in one direction: evaluations (`evaluation.py`) are summarized
(`summary.py`) into the results of seeds and methods (`method_result.py`), which are compared with a baseline
(`speedups.py`, `paired_ratio.py`). `contest.py` and `obstacles.py` decide what these numbers show. `reading.py` reads a
finished folder.

Field names are stored on disk, and the folders of earlier releases must stay readable.
"""
