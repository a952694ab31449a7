"""Encrypted connections between hosts, through one port at each. Begin with `calls.py`, which is what a node uses.

Two endpoints have one session, over TLS, which either of them may dial. To link two nodes, the session carries random
tickets and keys. The endpoint that dialed the session then dials further connections, which carry sealed records.

    calls.py            how a node calls another, and gets sealed streams to it
    pairing.py          how nodes that start together get those to all their neighbors
    own_port.py         the port of a rank without a supervisor, which opens on demand
    endpoint.py         one process's port and sessions
    session.py          short messages over TLS
    certificates.py     the TLS identity that follows from the job's secret
    listener.py         the first bytes of each connection, and the limits for strangers
    addresses.py        where an endpoint listens, and what it tells others to dial
    sealed_stream.py    messages under AES-GCM, over one connection or several
    event_loop.py       the one thread in which all endpoints of a process work
"""
