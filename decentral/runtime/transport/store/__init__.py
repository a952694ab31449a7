"""The job's key-value store, and what ranks agree on through it.

A job that ends with its first failure has torch's store on one host, behind `signed_store.py` and `timed_store.py`.
Under `survive` each endpoint has a replica: `replica.py` merges what they write, `mesh.py` passes it on, and
`replicated_store.py` gives it torch's interface. `operations.py` has what works on both kinds.
"""
