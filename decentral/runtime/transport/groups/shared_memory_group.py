"""Collectives of ranks on one host, through memory that all of them map.

Each rank has a segment, an anonymous shared memory file (memfd), which this rank writes and all others read. Vectors
pass through the segments in pieces. For each piece, every rank sums one part of it, and then copies the parts that the
others have summed. A segment has two halves, used in turn: what is written before a barrier is read before the next
one, so the half may be written again after that.

A half holds a piece of the rank's own vector, and then the part that the rank has summed. After the two halves comes
room for the barrier's counters. Only that of rank 0's segment is used, and there all ranks write.
"""

import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from datetime import timedelta
from math import ceil
from time import monotonic
from typing import NamedTuple

import torch
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.groups.barrier import ROW_BYTES, Barrier
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.link_errors import describe_error
from decentral.runtime.transport.links import CLOSED, BrokenLinkError
from decentral.runtime.transport.media.memory_files import create_shared_file
from decentral.runtime.transport.media.shared_memory import (
    NO_DOMAIN,
    LocalListener,
    connect_locally,
    describe_socket_error,
    memory_domain,
)
from decentral.runtime.transport.media.shared_slots import map_received_file, map_shared_file

PIECE_BYTES = 1 << 25
"""Bytes of a vector that a rank writes before a barrier; a bucket of DDP's usual size is one piece. Shorter pieces stay
in the processor's cache, but there are more barriers, at which the kernel wakes sleeping ranks, and that costs more."""
WHOLE_BYTES = 1 << 19
"""If the vectors of all ranks together have at most this size, every rank sums them whole, which saves a barrier."""
_BLOCK = 1 << 15  # numbers that are summed at a time
_ALIGNED = 16  # numbers: each part begins at a multiple of it
_ROOM_BYTES = 32 * _ALIGNED  # spare bytes in a half: alignment can make a part longer than an equal share of its piece


class _Half(NamedTuple):
    """Half of a rank's segment."""

    piece: Tensor  # (bytes,) of the rank's own vector
    part: Tensor  # (bytes,) that the rank has summed


def _view_half(memory: Tensor) -> _Half:
    return _Half(piece=memory[:PIECE_BYTES], part=memory[PIECE_BYTES:])


class SharedMemoryGroup(WorldGroup):
    """Group of ranks on one host. It adds vectors in order of ranks, as the simulator does.

    Args:
        rank: number of this rank in the group.
        connections: connected SEQPACKET Unix socket to each other rank.
        timeout_s: seconds to wait for the others' segments.

    Raises:
        BrokenLinkError: another rank is gone, or does not answer.
    """

    name = "shared memory"

    def __init__(self, rank: int, connections: Mapping[int, socket.socket], timeout_s: float) -> None:
        self._rank = rank
        self._size = len(connections) + 1
        half_bytes = PIECE_BYTES + PIECE_BYTES // self._size // ROW_BYTES * ROW_BYTES + _ROOM_BYTES
        segments = _exchange_segments(rank, connections, 2 * half_bytes + self._size * ROW_BYTES, timeout_s)
        self._barrier = Barrier(rank, connections, segments[0][2 * half_bytes :])
        # The halves of all ranks that were written before the last barrier, and those to be written before the next.
        self._written = [_view_half(segment[:half_bytes]) for segment in segments]
        self._next = [_view_half(segment[half_bytes : 2 * half_bytes]) for segment in segments]

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        self._reduce(x, x, 1, timeout_s)

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:
        self._reduce(x, out, ranks, timeout_s)

    def _reduce(self, x: Tensor, out: Tensor, divisor: int, timeout_s: float) -> None:
        """Write the sum over all ranks, divided by a number, into `out`, which may be `x`."""
        deadline = monotonic() + timeout_s
        if self._size * x.nbytes <= WHOLE_BYTES:
            vectors = self._exchange(x.detach().view(-1), x.nbytes, deadline)
            _sum_into(out.detach().view(-1), vectors, divisor)
            return
        summing: Tensor | None = None  # receives the sum of the pieces written before the last barrier
        # Each turn sums this rank's part of the previous piece, writes the next piece, and passes one barrier for both.
        # It then copies all ranks' sums of the previous piece into `out`. The extra last turn finishes the last piece.
        for piece, target in [*zip(_split(x), _split(out), strict=True), (None, None)]:
            if summing is not None:
                self._sum_own_part(summing, divisor)
            if piece is not None:
                _view(self._next[self._rank].piece, piece).copy_(piece)
            self._wait_for_all(x.nbytes, deadline)
            if summing is not None:
                for half, part in zip(self._written, self._split_into_parts(summing), strict=True):
                    part.copy_(_view(half.part, part))
            summing = target

    def _sum_own_part(self, like: Tensor, divisor: int) -> None:
        """Sum this rank's part of the pieces that all ranks have written, which have the length and dtype of `like`."""
        pieces = [_view(half.piece, like) for half in self._written]
        parts = [self._split_into_parts(piece)[self._rank] for piece in pieces]
        _sum_into(_view(self._next[self._rank].part, parts[0]), parts, divisor)

    def _split_into_parts(self, piece: Tensor) -> list[Tensor]:
        """Return the part of a piece that each rank sums; the last ones may be empty."""
        length = ceil(piece.numel() / (self._size * _ALIGNED)) * _ALIGNED
        return [piece[rank * length : (rank + 1) * length] for rank in range(self._size)]

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        rows = own.new_empty((self._size, *own.shape)) if out is None else out
        deadline = monotonic() + timeout_s
        targets = zip(*map(_split, rows), strict=True)
        for piece, parts in zip(_split(own), targets, strict=True):
            for part, written in zip(parts, self._exchange(piece, own.nbytes, deadline), strict=True):
                part.copy_(written)
        return rows

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        deadline = monotonic() + timeout_s
        for piece in _split(x):
            piece.copy_(self._exchange(piece, x.nbytes, deadline)[0])

    def _exchange(self, piece: Tensor, nbytes: int, deadline: float) -> list[Tensor]:
        """Write this rank's piece, pass a barrier, and return the pieces of all ranks, valid until the next barrier."""
        _view(self._next[self._rank].piece, piece).copy_(piece)
        self._wait_for_all(nbytes, deadline)
        return [_view(half.piece, piece) for half in self._written]

    def _wait_for_all(self, nbytes: int, deadline: float) -> None:
        """Wait until all ranks have written their next halves, and swap the halves, so that those may be read.

        `nbytes` is the size of the whole vector. The barrier only checks that it is the same on all ranks.
        """
        self._barrier.wait(nbytes, deadline)
        self._written, self._next = self._next, self._written

    def close(self) -> None:
        self._barrier.close()
        self._written = []
        self._next = []


def _exchange_segments(
    rank: int, connections: Mapping[int, socket.socket], size: int, timeout_s: float
) -> list[Tensor]:
    """Create this rank's segment, pass its file to all other ranks, and return the mapped segments of all ranks."""
    segments = {}
    try:
        with os.fdopen(create_shared_file(f"decentral-rank-{rank}", size)) as file:
            segments[rank] = map_shared_file(file.fileno(), size)
            for connection in connections.values():
                socket.send_fds(connection, [b"segment"], [file.fileno()])
        for other, connection in connections.items():
            connection.settimeout(timeout_s)
            _, files, _, _ = socket.recv_fds(connection, len(b"segment"), 1)
            if not files:
                raise BrokenLinkError(CLOSED)
            segments[other] = map_received_file(files[0], size)
    except OSError as error:
        raise BrokenLinkError(describe_socket_error(error)) from error
    return [segments[owner] for owner in sorted(segments)]


def _split(x: Tensor) -> Iterator[Tensor]:
    """Return the pieces of a contiguous tensor, at least one."""
    flat = x.detach().view(-1)
    length = PIECE_BYTES // x.itemsize
    return (flat[start : start + length] for start in range(0, max(flat.numel(), 1), length))


def _view(memory: Tensor, like: Tensor) -> Tensor:
    """Return the beginning of `memory: (bytes,)` as a vector with the length and dtype of `like`."""
    return memory[: like.nbytes].view(like.dtype)


def _sum_into(out: Tensor, vectors: Sequence[Tensor], divisor: int) -> None:
    """Compute `out <- (((v_0 + v_1) + v_2) + ...) / divisor`, each operation rounded to the vectors' dtype."""
    # In blocks, so that the sum stays in the core's own cache until it is complete.
    for total, first, *rest in zip(*(torch.split(x, _BLOCK) for x in (out, *vectors)), strict=True):
        if rest:
            torch.add(first, rest[0], out=total)
        else:
            total.copy_(first)
        for block in rest[1:]:
            total.add_(block)
        if divisor != 1:
            total.div_(divisor)


class SeparateHostsError(Exception):
    """Two ranks share no memory."""

    def __init__(self, rank: int, other: int) -> None:
        super().__init__(rank, other)
        self.ranks = (rank, other)


def connect_host_group(store: Store, rank: int, size: int, timeout_s: float) -> SharedMemoryGroup:
    """Connect the ranks of a group through shared memory. All of them call this together.

    Each rank publishes its socket's address and its `memory_domain`, which is equal where memory can be shared. If the
    domains differ, the caller falls back to gloo, unless the user has asked for the transport `shared-memory`.

    Args:
        store: store of this group alone.

    Raises:
        SeparateHostsError: not all ranks can share memory; every rank finds this.
        BrokenLinkError: a rank did not take part in time.
    """
    deadline = monotonic() + timeout_s
    domain = memory_domain()
    if domain is None:
        store.set(f"host/{rank}", NO_DOMAIN)
        raise SeparateHostsError(rank, (rank + 1) % size)
    connections: dict[int, socket.socket] = {}
    with closing(LocalListener()) as listener:
        try:
            store.set(f"host/{rank}", f"{domain} {listener.address}")
            addresses = {}
            for other in range(size):
                store.wait([f"host/{other}"], timedelta(seconds=max(deadline - monotonic(), 1e-3)))
                other_domain, _, addresses[other] = store.get(f"host/{other}").decode().rpartition(" ")
                if other_domain != domain:
                    raise SeparateHostsError(rank, other)
            del addresses[rank]
            connect_locally(connections, rank, addresses, listener, deadline)
            return SharedMemoryGroup(rank, connections, max(deadline - monotonic(), 1e-3))
        except (OSError, RuntimeError, BrokenLinkError) as error:
            for connection in connections.values():
                connection.close()
            if isinstance(error, BrokenLinkError):
                raise
            described = describe_socket_error(error) if isinstance(error, OSError) else describe_error(error)
            raise BrokenLinkError(described) from error
