"""Encrypted connections between hosts, through one port at each. Begin with `calls.py`, which is what a node uses.

An endpoint is the listening port with which a process takes part in a job. Two endpoints share one session, a TLS
connection that either of them may dial. To link two nodes, the session carries random keys, and tickets: one-time
passwords for further connections. The endpoint that dialed the session dials these connections too. Together they form
an encrypted stream, whose records are encrypted with the keys, and which carries one `TcpLink`.

    calls.py             how a node calls another, and gets encrypted streams to it
    pairing.py           how nodes that start together get streams to all their neighbors
    own_port.py          the port of a rank without a supervisor, which opens on demand
    endpoint.py          one process's port and sessions
    session.py           short messages over TLS
    certificates.py      the TLS identity that follows from the job's secret
    listener.py          the first bytes of each connection, and the limits for strangers
    addresses.py         where an endpoint listens, and what it tells others to dial
    encrypted_stream.py  messages under AES-GCM, over one connection or several
    event_loop.py        the one thread in which all endpoints of a process work
"""
