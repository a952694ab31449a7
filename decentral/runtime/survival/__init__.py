"""What a rank adds under `transport.survive`, to go on without failed nodes and to rejoin itself.

`launch/driver_building.py` chooses `building.py` in place of the plain driver, and everything else follows that driver.
A job without `survive` imports nothing of this package. Begin with `driver.py` and `node.py`.

building.py              builds the driver, with its membership and its group of all nodes
driver.py, node.py       a `RankDriver` and a `Node` that lose neighbors, leave the run, and rejoin
health.py, quorum.py     which nodes train with this one, and which part of a divided job is the job
leaving.py               a rank that ends before its job
lifeline.py              ends the ranks of one node together
guarded_collectives.py   keeps a script's own collectives from hanging when a rank is lost
protocol/                how neighbors decide who takes part
trees/                   what `tree-allreduce` needs beyond that, for one result at all nodes
"""
