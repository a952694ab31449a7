"""The job's key-value store, and what ranks agree on. Begin with `operations.py`, which works on every store.

A job that ends with its first failure has torch's store on one host, behind `signed_store.py` and `timed_store.py`.
Under `survive` each endpoint has a replica: `replica.py` merges what they write, `mesh.py` passes it on, and
`replicated_store.py` gives it torch's interface.

Every store raises torch's `DistError` if it is gone, or if a wait times out. Code that goes on without the store
catches that class, and never `RuntimeError`, which would hide mistakes of our own.

`clock_offset.py` compares the ranks' clocks through the store. `checkpoint_coordinator.py` agrees on the round of a
checkpoint over links, since the store may have ended by then.
"""
