"""Ports for the jobs that tests start."""

import socket


def find_port() -> str:
    """Return a port that is free now, as a value for `MASTER_PORT`."""
    with socket.create_server(("", 0)) as probe:
        return str(probe.getsockname()[1])
