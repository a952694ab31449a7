"""Links between nodes, and what they carry.

Begin with `links.py`, which says what a link is, and `connect.py`, which chooses one for each edge of the graph.

    media/        links over gloo, MPI, NCCL, shared memory and encrypted TCP
    tcp/          the one port of a host, and the connections through it
    messaging/    what a node sends over them: exchanges, messages, pushes and responses
    groups/       collectives of several ranks
    survival/     how nodes go on without a neighbor, and take it back
    store/        the job's key-value store
    gpu/          transfers from and to an accelerator
"""
