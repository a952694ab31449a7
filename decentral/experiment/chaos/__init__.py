"""The parts of `decentral chaos`, which kills and freezes a job's processes on purpose.

Begin with `faults.py`, which injects the faults. `outcome.py` measures what they cost the run, and `invariants.py`
checks that the run was still correct.
"""
