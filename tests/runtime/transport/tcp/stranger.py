"""What a process without the secret may send to a port: `python stranger.py HOST PORT SEED COUNT`.

It imports nothing of the package, so that it starts at once on a host of the lab.
"""

import socket
import ssl
import sys
from collections.abc import Iterator
from contextlib import suppress
from random import Random

FOR_SESSION = b"decentral\x03" + bytes(16)


def record_client_hello() -> bytes:
    """Return the first bytes of a TLS handshake."""
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="any").do_handshake()
    return outgoing.read()


def draw_contents(random: Random) -> Iterator[bytes]:
    """Yield cut, repeated, oversized and random beginnings of connections."""
    true_start = FOR_SESSION + record_client_hello()
    while True:
        yield random.choice(
            [
                true_start[: random.randrange(len(true_start))],
                true_start * random.randint(1, 4),
                FOR_SESSION + b"\x16\x03\x03\xff\xff" + bytes(1 << 20),
                true_start + b"\x17\x03\x03\x40\x00" + random.randbytes(1 << 16),
                FOR_SESSION[:10] + random.randbytes(random.randrange(16, 1000)),
                FOR_SESSION + random.randbytes(random.randrange(1000)),
                random.randbytes(random.randrange(1 << 12)),
            ]
        )


def pester(address: tuple[str, int], seed: int, count: int) -> list[socket.socket]:
    """Make connections, and return those that are left open: about half."""
    random, left_open = Random(seed), []
    for _, content in zip(range(count), draw_contents(random), strict=False):
        connection = socket.create_connection(address, 30)
        with suppress(OSError):
            connection.sendall(content)
        left_open.append(connection) if random.random() < 0.5 else connection.close()
    return left_open


if __name__ == "__main__":
    host, *numbers = sys.argv[1:]
    port, seed, count = map(int, numbers)
    sys.stdout.write(f"{len(pester((host, port), seed, count))} connections are left open\n")
