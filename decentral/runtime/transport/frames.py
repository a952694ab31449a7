"""Frames of messages: a fixed header, then the payload's bytes.

gloo and NCCL do not check a message's length, dtype or round, and a message that is longer than the posted buffer ends
the receiving process. So a receiver takes all sizes from its own payload, never from what arrives. The header states
what the sender has sent, and the receiver compares it with the header that it expects.
"""

from ctypes import memmove, string_at
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from struct import Struct
from typing import NamedTuple
from zlib import crc32

import torch
from torch import Tensor

from decentral.interface.declared_size import count_tensor_bytes, is_declared
from decentral.interface.effects import FRAME_ROOM, claim_frame
from decentral.interface.peer import Payload
from decentral.runtime.transport.deadlines import extend_timeout_s

MAGIC = b"dctl"
VERSION = 2
HEADER_BYTES = 64
_ALIGNMENT = 8

_FIELDS = Struct("<QIIQQIQQ")  # those of `Header`
_HEAD = Struct("<4sHxxI")  # magic, version, checksum of the fields
_HEADER = Struct(f"{_HEAD.format}{HEADER_BYTES - _HEAD.size}s")


class FrameError(Exception):
    """A received frame is not the expected one; the message names the field, its value and the expected value."""


@dataclass(slots=True)
class Lead:
    """Rounds since a node has last received a message; it may be so far ahead of the node that it waits for next."""

    rounds: int = 0


@dataclass(frozen=True)
class RunInfo:
    """What one node knows about its run: which run and node it is, and how long it waits for neighbors.

    Args:
        digest: a 64-bit hash of the experiment's settings; all nodes must have the same.
        epoch: number of the run in its job, which may have several runs. It is not a pass over the data.
        timeout_s: seconds to wait for neighbors.
        survive: whether the node goes on when another one fails.
        piece_device: the type of device for which all nodes cut and sum vectors; "cpu" if any computes there.
        lead: None unless the method lets nodes run ahead; each round of it then adds `timeout_s` to a wait.
        neighbor_load: how many times as many links the busiest neighbor has as this node, and at least 1. A transfer
            shares that neighbor's uplink with all of them.
        grace_s: further seconds that each transfer may take, if it crosses a network.
        bytes_per_s: the least bandwidth that the network is known to give a transfer.
    """

    digest: int
    epoch: int
    node: int
    nodes: int
    timeout_s: float
    survive: bool = False
    piece_device: str = "cpu"
    lead: Lead | None = None
    neighbor_load: float = 1.0
    grace_s: float = 0.0
    bytes_per_s: float = inf

    @property
    def id(self) -> tuple[int, int]:
        """The digest and the epoch, with which all headers of this run begin."""
        return self.digest, self.epoch

    def allowed_s(self, nbytes: int) -> float:
        """Return the seconds to wait for a transfer, while this node's links carry `nbytes` in one direction."""
        rounds = 1 if self.lead is None else 1 + self.lead.rounds
        return self.extend_timeout_s(rounds * self.timeout_s, nbytes)

    def extend_timeout_s(self, timeout_s: float, nbytes: int) -> float:
        """Return a timeout plus the seconds that this node's links may need to carry `nbytes` in one direction."""
        return extend_timeout_s(timeout_s + self.grace_s, self.neighbor_load * nbytes, self.bytes_per_s)


class Header(NamedTuple):
    """The fields at the start of a frame, on which sender and receiver must agree."""

    run: int  # 64-bit digest of the experiment
    epoch: int  # number of the run in its job
    sender: int
    round: int
    # In an exchange, this is the number of exchanges that the sender began earlier in this round. In a message that is
    # sent on its own, it is the message's number on its link.
    sequence: int
    signature: int  # CRC of the payload's shapes and dtypes, or a reserved value such as `CLOSE_SIGNATURE`
    payload_bytes: int
    spared_bytes: int = 0  # of the payload, which do not count; see `declared_size.py`

    @classmethod
    def of(cls, run: RunInfo, round: int, sequence: int, signature: int, payload: Payload) -> "Header":
        """Return the header of a payload that a run's node sends."""
        nbytes = payload_bytes(payload)
        spared_bytes = HEADER_BYTES + nbytes - count_frame_bytes(payload) if any(map(is_declared, payload)) else 0
        return cls(run.digest, run.epoch, run.node, round, sequence, signature, nbytes, spared_bytes)

    @property
    def counted_bytes(self) -> int:
        """The bytes as which the message counts, header included."""
        return self.frame_bytes - self.spared_bytes

    @property
    def frame_bytes(self) -> int:
        """Bytes of the message, header included."""
        return HEADER_BYTES + self.payload_bytes

    def pack(self) -> bytes:
        """Return the 64 header bytes: magic, version, checksum of the fields, and the fields."""
        fields = _FIELDS.pack(*self)
        return _HEADER.pack(MAGIC, VERSION, crc32(fields), fields)


def check_header(header: bytes, expected: Header) -> None:
    """Compare 64 received header bytes with the expected header.

    Raises:
        FrameError: not a frame, torn, or not the expected one; names the first field that differs.
    """
    if header != expected.pack():
        check_fields(read_header(header), expected)


def read_header(header: bytes) -> Header:
    """Read a header from 64 received bytes.

    Raises:
        FrameError: not a frame, or torn.
    """
    if len(header) < HEADER_BYTES:
        raise FrameError(f"not a frame: it has only {len(header)} bytes")
    magic, version, checksum = _HEAD.unpack_from(header)
    fields = header[_HEAD.size : _HEAD.size + _FIELDS.size]
    if magic != MAGIC:
        raise FrameError(f"not a frame: it begins with {magic!r}, expected {MAGIC!r}")
    if version != VERSION:
        raise FrameError(f"frame version {version}, expected {VERSION}; install the same decentral on every node")
    if crc32(fields) != checksum:
        raise FrameError("a corrupt header: its checksum does not match")
    return Header(*_FIELDS.unpack(fields))


def check_fields(found: Header, expected: Header) -> None:
    """Raise FrameError for the first field in which two headers differ."""
    if found == expected:
        return
    for name, value, wanted in zip(Header._fields, found, expected, strict=True):
        if value != wanted:
            raise FrameError(f"{name.replace('_', ' ')} {value}, expected {wanted}")


def signature(payload: Payload) -> int:
    """Return a CRC of the payload's shapes and dtypes."""
    return _sign(*[(tensor.shape, tensor.dtype) for tensor in payload])


@lru_cache(maxsize=1 << 8)
def _sign(*layout: tuple[torch.Size, torch.dtype]) -> int:
    return crc32(repr([(tuple(shape), str(dtype)) for shape, dtype in layout]).encode())


def padded_size(nbytes: int) -> int:
    """Return the bytes that a tensor of `nbytes` takes in a frame: the next multiple of 8."""
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT


def payload_bytes(payload: Payload) -> int:
    """Return the bytes of a payload in a frame, without the header."""
    return sum([padded_size(tensor.nbytes) for tensor in payload])


def count_frame_bytes(payload: Payload) -> int:
    """Return the bytes as which the frame of a payload counts, in results and on simulated and emulated links."""
    return HEADER_BYTES + sum([padded_size(count_tensor_bytes(tensor)) for tensor in payload])


def read_counted_bytes(content: Tensor) -> int:
    """Return the bytes as which a tensor in CPU memory counts: those of `count_frame_bytes` if it is a frame."""
    try:
        return content.nbytes - read_header(read_header_bytes(content)).spared_bytes
    except FrameError:
        return content.nbytes


def payload_views(frame: Tensor, like: Payload) -> Payload:
    """Return the payload inside a frame, as views with the shapes and dtypes of `like`."""
    views = []
    start = HEADER_BYTES
    for tensor in like:
        views.append(frame[start : start + tensor.nbytes].view(tensor.dtype).view(tensor.shape))
        start += padded_size(tensor.nbytes)
    return tuple(views)


def write_frame(frame: Tensor, header: Header, payload: Payload) -> None:
    """Write header and payload into a frame; tensors that already lie in the frame are not copied."""
    frame[:HEADER_BYTES] = torch.frombuffer(bytearray(header.pack()), dtype=torch.uint8)
    copy_payload(payload_views(frame, payload), payload)


def write_frame_directly(frame: Tensor, header: Header, payload: Payload) -> None:
    """Write a frame in CPU memory as `write_frame` does, but by memmove: torch is slow in a thread just woken."""
    start = frame.data_ptr() + HEADER_BYTES
    memmove(start - HEADER_BYTES, header.pack(), HEADER_BYTES)
    for tensor in payload:
        source = tensor if tensor.is_cpu and tensor.is_contiguous() else tensor.cpu().contiguous()
        if source.data_ptr() != start:
            memmove(start, source.data_ptr(), source.nbytes)
        start += padded_size(source.nbytes)


def claim_own_frame(header: Header, payload: Payload) -> Tensor | None:
    """Return a frame around the payload's last tensor, so that this tensor is sent without a copy.

    That works if `lend_frame` has left room before the tensor for the header and the other tensors. Otherwise the
    result is None. A tensor's frame can be claimed only once, and the caller must still write the header and the other
    tensors into it, as `write_frame_directly` does.
    """
    memory = claim_frame(payload[-1]) if payload else None
    if memory is None:
        return None
    end = FRAME_ROOM + padded_size(payload[-1].nbytes)
    return memory[end - header.frame_bytes : end] if header.frame_bytes <= end else None


def read_header_bytes(frame: Tensor) -> bytes:
    """Return the first 64 bytes of a frame in CPU memory."""
    return string_at(frame.data_ptr(), min(frame.nbytes, HEADER_BYTES))


def copy_payload(views: Payload, payload: Payload) -> None:
    """Copy each tensor of a payload to its view in a frame, unless the tensor already lies there."""
    for view, tensor in zip(views, payload, strict=True):
        if view.data_ptr() != tensor.data_ptr():
            view.copy_(tensor)
