"""Links between nodes, and what they carry.

A link is the connection to one neighbor, and a transport is a kind of link. Begin with `links.py`, which has the
interface of links, and `connect.py`, which gives each edge of the graph a link. `config/transports.py` lists the
transports, `frames.py` has the bytes that links carry, `link_errors.py` their errors, and `probes.py` measures them.

    media/        links over gloo, MPI, NCCL, shared memory and encrypted TCP
    tcp/          the one port of a host, and the connections through it
    messaging/    what a node sends over its links: exchanges, messages, pushes and responses
    groups/       collectives of several ranks
    survival/     how nodes go on without a neighbor, and take it back
    store/        the job's key-value store
    gpu/          transfers from and to an accelerator
"""
