"""Links between nodes, and what they carry.

A link is the connection to one neighbor, and a transport is a kind of link. Begin with `links.py`, which has the
interface of links, and `connect.py`, which gives each edge of the graph a link. `config/transports.py` lists the
transports, `frames.py` has the bytes that links carry, `link_errors.py` their errors, and `probes.py` measures them.
`control_links.py` carries short messages from any thread, and `state_transfer.py` and `state_offer.py` a node's state.
`deadlines.py` says how long any of them may take, and `secret.py` where the job's secret comes from.

    media/        links over gloo, MPI, NCCL, shared memory and encrypted TCP
    tcp/          the one port of a host, and the connections through it
    messaging/    what a node sends over its links: exchanges, messages, pushes and responses
    groups/       collectives of several ranks
    store/        the job's key-value store
    gpu/          transfers from and to an accelerator
"""
