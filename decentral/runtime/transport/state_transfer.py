"""How a node that rejoins gets its state: in pieces, from several neighbors, none of which pauses for it.

The head of a state is its document and its small tensors. It comes from one neighbor and one step, and is all there is
of a small state. The model and the optimizer's state of a large one come in pieces, which neighbors copy between two
steps, as fast as their links carry them away. So pieces are of different steps and neighbors, as the fragments of
streams are. Frozen weights are compared by digests, and only sent if they differ. The head is fetched again at the end,
so that it is recent. `serve_state` is the neighbor's side, and `StateFetch` the side of the node that rejoins.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from functools import partial
from hashlib import sha256
from math import ceil, inf
from threading import Event, Lock, Thread
from time import monotonic
from typing import Any, NamedTuple, TypeVar

import torch
from rich.filesize import decimal
from torch import Tensor

from decentral.runtime.events import NodeEvent
from decentral.runtime.handover import Handover
from decentral.runtime.state_serialization import read_bytes, write_bytes
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream

T = TypeVar("T")
NOT_NOW = -1
"""In place of a state or a link's first round: the request is refused, and may be repeated."""
NEVER = -2
"""Likewise: the request is refused for good, since the node that asks is quarantined."""
MOST_HELPERS = 3
"""The number of further neighbors from which a node that rejoins gets pieces of its state."""
Copy = Callable[[int, Handover], T]
"""A function that is called between two steps with the next round and the node's state, and copies a part of it."""

PIECE_BYTES = 1 << 20
SMALL_BYTES = 1 << 22
"""Size up to which a state is sent whole."""
SLOW_HEAD_S = 1.0
"""Seconds of travel after which a small state is kept as pieces, so that a further attempt needs only the head."""
FIRST_REQUEST_BYTES = 1 << 24
"""Bytes that a neighbor copies between two steps at first. They double while waiting for its steps takes more than a
tenth of the time."""
LARGEST_REQUEST_BYTES = 1 << 28
PROGRESS_EVERY_S = 5.0
LONGEST_WAIT_S = 30.0
"""Seconds that a node waits for the end of a neighbor's step, before it tries another neighbor."""
_ALIVE_EVERY_S = 1.0
_RETRY_S = 0.5
_MOST_TEXT_BYTES = 1 << 26
_MOST_HEAD_BYTES = 1 << 40


class TurnedAwayError(BrokenLinkError):
    """A neighbor refuses to serve its state; `refusal` is NOT_NOW or NEVER."""

    def __init__(self, refusal: int) -> None:
        super().__init__("turned away")
        self.refusal = refusal


class Part(NamedTuple):
    """The bytes from `start` to `stop` of a named tensor, which has `total_bytes` in all."""

    name: str
    start: int
    stop: int
    total_bytes: int


class Piece(NamedTuple):
    """Parts that must come from one step of one neighbor, such as some weights and their momenta."""

    parts: tuple[Part, ...]
    is_constant: bool

    @property
    def nbytes(self) -> int:
        return sum(part.stop - part.start for part in self.parts)

    @classmethod
    def from_json(cls, fields: list[Any]) -> "Piece":
        """Return the piece that JSON has turned into nested lists."""
        parts, is_constant = fields
        return cls(tuple(Part(*part) for part in parts), is_constant)


def split_state(handover: Handover, *, splits_small: bool = False) -> list[Piece]:
    """Return the pieces of a state; none if it is small, unless `splits_small`."""
    pieces: list[Piece] = []
    for names in handover.list_separable():
        pieces += _split_group(handover.tensors, names, is_constant=False)
    for name in handover.list_constants():
        pieces += _split_group(handover.tensors, [name], is_constant=True)
    return pieces if splits_small or sum(piece.nbytes for piece in pieces) > SMALL_BYTES else []


def _split_group(tensors: Mapping[str, Tensor], names: list[str], is_constant: bool) -> Iterator[Piece]:
    """Yield the pieces of tensors that belong together; single numbers are left to the head.

    Tensors of one shape are cut at the same elements. If shapes differ, as those of a preconditioner's factors do, the
    whole group is one piece.
    """
    members = {name: tensors[name] for name in names if tensors[name].numel() > 1}
    if not members:
        return
    is_elementwise = len({tensor.shape for tensor in members.values()}) == 1
    total_bytes = sum(tensor.nbytes for tensor in members.values())
    count = ceil(total_bytes / PIECE_BYTES) if is_elementwise else 1
    for number in range(count):
        parts = []
        for name, tensor in members.items():
            start = tensor.numel() * number // count
            stop = tensor.numel() * (number + 1) // count
            parts.append(Part(name, start * tensor.element_size(), stop * tensor.element_size(), tensor.nbytes))
        yield Piece(tuple(parts), is_constant)


def _view_bytes(tensors: Mapping[str, Tensor], part: Part) -> Tensor:
    tensor = tensors.get(part.name)
    if tensor is None or tensor.nbytes != part.total_bytes:
        raise TurnedAwayError(NOT_NOW)  # such as an optimizer that has not stepped yet
    return tensor.view(-1).view(torch.uint8)[part.start : part.stop]


def _copy_piece(tensors: Mapping[str, Tensor], piece: Piece) -> memoryview:
    return torch.cat([_view_bytes(tensors, part).cpu() for part in piece.parts]).numpy().data


def _send_json(stream: EncryptedStream, *fields: Any) -> None:
    stream.send(json.dumps(fields).encode())


def _receive_json(stream: EncryptedStream) -> Any:
    return json.loads(stream.receive(_MOST_TEXT_BYTES))


def serve_state(stream: EncryptedStream, request_copy: Callable[[Copy[Any]], Future[Any]]) -> None:
    """Answer the requests of a node that rejoins, until it closes the stream; then raise BrokenLinkError.

    Args:
        request_copy: arranges for a `Copy` to be called between two steps, and returns the future of its result. The
            future may raise TurnedAwayError.
    """

    def copy_between_steps(copy: Copy[T]) -> T:
        outcome: Future[T] = request_copy(copy)
        while not wait([outcome], _ALIVE_EVERY_S).done:
            _send_json(stream, "wait")
        return outcome.result()

    constants: dict[str, Tensor] | None = None  # these can be read at any time, once they are known
    while True:
        splits_small, *request = _receive_json(stream)
        digests = {Piece.from_json(fields): digest for fields, digest in request}
        changing = [piece for piece in digests if not piece.is_constant]
        try:
            if not digests:  # the request for the head
                _send_head(stream, *copy_between_steps(partial(_copy_head, splits_small)))
                continue
            copies: dict[Piece, memoryview] = {}
            if changing or constants is None:
                copies, constants = copy_between_steps(partial(_copy_pieces, changing))
        except TurnedAwayError as error:
            _send_json(stream, "refused", error.refusal)
            continue
        _send_json(stream, "granted")
        for piece, digest in digests.items():
            content = _copy_piece(constants or {}, piece) if piece.is_constant else copies.pop(piece)
            is_there_already = digest and digest == sha256(content).hexdigest()
            stream.send(b"" if is_there_already else content)


def _copy_pieces(
    pieces: list[Piece], _round: int, state: Handover
) -> tuple[dict[Piece, memoryview], dict[str, Tensor]]:
    """Return copies of some pieces, and the constant tensors themselves."""
    copies = {piece: _copy_piece(state.tensors, piece) for piece in pieces}
    return copies, {name: state.tensors[name] for name in state.list_constants()}


def _copy_head(splits_small: bool, round: int, state: Handover) -> tuple[list[Any], dict[str, Tensor]]:
    """Return the description of a state (round, document, pieces, layouts of their tensors), and its other tensors."""
    pieces = split_state(state, splits_small=splits_small)
    large = {part.name: state.tensors[part.name] for piece in pieces for part in piece.parts}
    layouts = {name: [str(tensor.dtype).removeprefix("torch."), tensor.shape] for name, tensor in large.items()}
    small = {name: tensor.to("cpu", copy=True) for name, tensor in state.tensors.items() if name not in large}
    return [round, state.document, pieces, layouts], small


def _send_head(stream: EncryptedStream, description: list[Any], tensors: dict[str, Tensor]) -> None:
    _send_json(stream, "granted")
    stream.send(write_bytes(description, tensors))


def _request(stream: EncryptedStream, pieces: Sequence[tuple[Piece, str]], *, splits_small: bool = False) -> None:
    """Ask for pieces, each with the digest of this node's copy, or without any for the head. Wait until granted."""
    _send_json(stream, splits_small, *pieces)
    deadline = monotonic() + LONGEST_WAIT_S
    while (answer := _receive_json(stream)) == ["wait"]:
        if monotonic() > deadline:
            raise TurnedAwayError(NOT_NOW)
    if answer != ["granted"]:
        raise TurnedAwayError(answer[1])


class StateFetch:
    """Fetches the state of a node that rejoins. Pieces that have arrived are kept if an attempt fails.

    Args:
        present_state: the node's own state; its constant tensors are overwritten where the neighbors' differ.
        call: returns a stream to a neighbor's `serve_state`.
        notify: called with lines of progress.

    Attributes:
        progressed_at: the time of `monotonic` at which the last piece has arrived.
    """

    def __init__(
        self,
        node: int,
        present_state: Handover,
        call: Callable[[int], EncryptedStream],
        notify: Callable[[NodeEvent], None],
    ) -> None:
        self._node = node
        self._call = call
        self._notify = notify
        self._constants = {name: present_state.tensors[name] for name in present_state.list_constants()}
        self._tensors: dict[str, Tensor] = {}  # into which pieces are written
        self._lock = Lock()  # guards the attributes below
        self._arrived: set[Piece] = set()
        self._missing: dict[Piece, bool] = {}  # whether each has been asked for
        self._sources: set[int] = set()  # the neighbors that have sent pieces
        self._splits_small = False
        self._told_at = monotonic()
        self.progressed_at = -inf

    def run(self, neighbor: int, helpers: Sequence[int]) -> tuple[int, Handover]:
        """Return a neighbor's next round and its state. `helpers` are further neighbors that send pieces of it.

        Raises:
            BrokenLinkError: that neighbor has failed, or turns this node away.
            OSError: it cannot be called.
        """
        while True:
            with closing(self._call(neighbor)) as stream:
                _request(stream, [], splits_small=self._splits_small)
                granted_at = monotonic()
                description, small = read_bytes(bytes(stream.receive(_MOST_HEAD_BYTES)))
            round, document, pieces, layouts = description
            self._prepare([Piece.from_json(fields) for fields in pieces], layouts)
            if not self._missing:
                state = Handover(document, small | {name: self._tensors[name] for name in layouts})
                if not pieces and monotonic() > granted_at + SLOW_HEAD_S:
                    self._keep_as_pieces(state)
                return round, state
            is_over = Event()
            for helper in helpers:
                arguments = helper, is_over
                Thread(target=self._fetch_from_helper, args=arguments, name="state transfer", daemon=True).start()
            try:
                self._fetch_pieces(neighbor, is_over)
            finally:
                with self._lock:  # so that no helper writes any more
                    is_over.set()

    def _keep_as_pieces(self, state: Handover) -> None:
        pieces = split_state(state, splits_small=True)
        self._splits_small = True
        self._arrived = {*pieces}
        self._tensors = {part.name: state.tensors[part.name] for piece in pieces for part in piece.parts}
        self.progressed_at = monotonic()

    def name_sources(self, neighbor: int) -> str:
        """Return `node 1`, or `node 1 and pieces from 2, 3`, where `neighbor` has sent the head."""
        others = ", ".join(map(str, sorted(self._sources - {neighbor})))
        return f"node {neighbor} and pieces from {others}" if others else f"node {neighbor}"

    def _prepare(self, pieces: list[Piece], layouts: dict[str, list[Any]]) -> None:
        """Provide memory for the large tensors of a head, and find out which of its pieces are missing."""
        for name, (dtype_name, shape) in layouts.items():
            dtype = getattr(torch, dtype_name)
            if _has_layout(self._tensors.get(name), dtype, shape):
                continue  # from an earlier head, with the pieces that have arrived
            self._arrived = {piece for piece in self._arrived if all(part.name != name for part in piece.parts)}
            if _has_layout(self._constants.get(name), dtype, shape):
                self._tensors[name] = self._constants[name]
            else:
                self._tensors[name] = torch.empty(shape, dtype=dtype, device="cpu")
        self._missing = {piece: False for piece in pieces if piece not in self._arrived}

    def _fetch_from_helper(self, helper: int, is_over: Event) -> None:
        while not is_over.is_set():
            with suppress(BrokenLinkError, OSError, StoreError):  # the others send its pieces
                self._fetch_pieces(helper, is_over)
            is_over.wait(_RETRY_S)

    def _fetch_pieces(self, neighbor: int, is_over: Event) -> None:
        """Get pieces from one neighbor until none is missing."""
        request_bytes = FIRST_REQUEST_BYTES
        with closing(self._call(neighbor)) as stream:
            while not is_over.is_set() and (pieces := self._choose_pieces(request_bytes)):
                request = [(piece, self._compute_digest(piece)) for piece in pieces]
                asked_at = monotonic()
                _request(stream, request)
                granted_at = monotonic()
                for piece in pieces:
                    self._write_piece(piece, stream.receive(piece.nbytes), neighbor, is_over)
                    if is_over.is_set() or not self._missing:
                        return
                if granted_at - asked_at > (monotonic() - asked_at) / 10:
                    request_bytes = min(2 * request_bytes, LARGEST_REQUEST_BYTES)

    def _choose_pieces(self, room_bytes: int) -> list[Piece]:
        """Return pieces that nobody was asked for. If none is left, ask again for the last: others may be slow."""
        with self._lock:
            unasked = [piece for piece, is_asked in self._missing.items() if not is_asked]
            chosen: list[Piece] = []
            for piece in unasked or [*reversed(self._missing)]:
                if room_bytes <= 0:
                    break
                self._missing[piece] = True
                chosen.append(piece)
                room_bytes -= piece.nbytes
            return chosen

    def _compute_digest(self, piece: Piece) -> str:
        """Return the digest of this node's copy of a constant piece; an empty text if it has no such copy."""
        name = piece.parts[0].name
        if self._constants.get(name) is not self._tensors[name]:
            return ""
        return sha256(_copy_piece(self._constants, piece)).hexdigest()

    def _write_piece(self, piece: Piece, content: bytearray, neighbor: int, is_over: Event) -> None:
        """Write a piece that has arrived to its tensors. `content` is empty if they have it already."""
        with self._lock:
            if is_over.is_set() or piece not in self._missing:
                return
            if content:
                sizes = [part.stop - part.start for part in piece.parts]
                received = torch.frombuffer(content, dtype=torch.uint8).split_with_sizes(sizes)
                for part, values in zip(piece.parts, received, strict=True):
                    _view_bytes(self._tensors, part).copy_(values)
                self._sources.add(neighbor)
            del self._missing[piece]
            self._arrived.add(piece)
            self.progressed_at = monotonic()
            if self.progressed_at > self._told_at + PROGRESS_EVERY_S:
                self._tell_progress()

    def _tell_progress(self) -> None:
        self._told_at = monotonic()
        arrived = sum(piece.nbytes for piece in self._arrived)
        missing = sum(piece.nbytes for piece in self._missing)
        line = f"node {self._node} is rejoining: it has received {decimal(arrived)} of {decimal(arrived + missing)}"
        self._notify(NodeEvent(line))


def _has_layout(tensor: Tensor | None, dtype: torch.dtype, shape: Sequence[int]) -> bool:
    return tensor is not None and tensor.dtype == dtype and tensor.shape == torch.Size(shape)
