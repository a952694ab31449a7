"""How ranks find each other, which of them are admitted, and where they listen.

Begin with `arrival.py`, which leads a rank through these steps. Ranks meet at torch's store (`store_rendezvous.py`) or,
under `survive`, at each other's endpoints (`endpoint_rendezvous.py`). `admission.py` then compares their experiments,
and `link_address.py` chooses the network interface. `attempts.py` keeps the restarts of torchrun apart.
"""
