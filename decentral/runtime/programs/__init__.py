"""Gossip of any tensors, without a model: the common part of `decentral.neighbors` and `decentral.run_program`.

A program is an `async` function that every node runs. Begin with `peer.py`, which has the calls that it may await.
`values.py` flattens what it sends, `network.py` has what all nodes share, and `running.py` runs it on a driver.
"""
