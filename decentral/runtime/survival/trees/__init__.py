"""`tree-allreduce` under `survive`: all nodes that go on have applied the same gradients, whoever fails when.

The membership finds failures and makes links, as it does for gossip. This package adds what an all-reduce needs too.
A *pass* is one average of the whole gradient, and a *view* is the nodes and links over which passes run.

views.py           how nodes agree on a view, and on the outcome of an interrupted pass; begin here
view_keeper.py     runs that on a real rank
average.py         the passes of a rank: each is finished, or undone and repeated in the next view
lanes.py, mail.py  carry the stages of a view over the membership's links
microbatches.py    divides the microbatches of a step among the members
exact_return.py    gives a node that rejoins the bits of the others
journal.py         records the steps that such a node misses meanwhile, and replays them
edits.py           finds how a script has clipped the mean, for such a node and for one without a batch
state_stream.py    sends it the tensors that it lacks
node.py            the node and its communication
building.py        the driver
"""
