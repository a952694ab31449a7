"""The job's key-value store, and what ranks agree on. Begin with `operations.py`, which works on every store.

A job that ends with its first failure has torch's store on one host, behind `signed_store.py` and `timed_store.py`.
Under `survive` each endpoint has a replica: `replica.py` merges what they write, `mesh.py` passes it on, and
`replicated_store.py` gives it torch's interface. All of them raise the class in `errors.py`.

`clock_offset.py` compares the ranks' clocks through the store.
"""
