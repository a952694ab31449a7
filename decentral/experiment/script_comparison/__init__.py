"""`decentral compare`: runs a user's own training script by several methods, and compares them.

A variant is one way to run the script; environment variables tell `decentral.wrap` which (`variants.py`). Begin with
`comparing.py`, which runs all variants. `running.py` starts one run, and `rank_logs.py` reads what its ranks measured.
`document.py` is the stored record, which `results.py` turns into the `Comparison` that tables and reports show.
A script with plain DDP gets no comparison by default, but the `Advice` of `advice.py`.
"""
