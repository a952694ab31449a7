"""Checkpoints of an experiment's runs: when they are written, how they are stored, and how a run resumes.

Begin with `store.py` for the files and `policy.py` for when they are due. `opening.py` chooses the checkpointer that
writes them, from `checkpointers.py` or `survivors.py`; `asynchronous_policy.py` adapts it to runs without rounds.
`resume.py` checks and restores a checkpoint, and `recovery.py` first fetches its files from other hosts.
`later_results.py` keeps what the run had reached after it, and `saveable_state.py` finds a state that cannot be saved.
"""
