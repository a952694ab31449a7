"""Drivers advance the steps of an algorithm, and answer the effects that the steps await. Begin with `driver.py`.

- `rank.py` is the driver of a real process. `rank_collectives.py` has its all-reduces and gathers, `asynchronous.py`
  detects the end of an asynchronous run, and `traced_steps.py` and `traced_links.py` record a timeline.
- `lockstep.py` simulates all nodes in one process, without time. `runtime/simulator/` adds virtual time, and shares
  `simulated_messages.py` with it.
- `dry_run.py` runs one node without data, to count what the node would send.
"""
