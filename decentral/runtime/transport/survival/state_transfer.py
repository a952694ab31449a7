"""How a node that comes back gets its state: in pieces, from several neighbors, none of which pauses for it.

The head of a state is its document and its small tensors; it comes from one neighbor and one step. A small state is
nothing else. Of a large one, the model and the optimizer's state come in pieces, which neighbors copy between two steps
as their links carry them away. So pieces are of different steps and neighbors, as the fragments of streams are. Frozen
weights are compared by digests, and only sent if they differ. The head is fetched again at the end, to be recent.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from hashlib import sha256
from math import inf
from threading import Event, Lock, Thread
from time import monotonic
from typing import Any, NamedTuple, TypeVar

import torch
from rich.filesize import decimal
from torch import Tensor

from decentral.runtime.handover import Handover
from decentral.runtime.state_serialization import read_bytes, write_bytes
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.survival.notices import NOT_NOW
from decentral.runtime.transport.tcp.sealed_stream import SealedStream

T = TypeVar("T")
Copy = Callable[[int, Handover], T]
"""Called between two steps with the next round and the node's state; returns what it has copied of that."""

PIECE_BYTES = 1 << 20
SMALL_BYTES = 1 << 22
"""Size up to which a state is sent whole."""
FIRST_REQUEST_BYTES, LARGEST_REQUEST_BYTES = 1 << 24, 1 << 28
"""What a neighbor copies between two steps. It doubles while the link waits for steps a tenth of the time."""
PROGRESS_EVERY_S = 5.0
LONGEST_WAIT_S = 30.0
"""For the end of a neighbor's step, after which the node tries another."""
_ALIVE_EVERY_S = 1.0
_RETRY_S = 0.5
_MOST_TEXT_BYTES = 1 << 26
_MOST_HEAD_BYTES = 1 << 40


class TurnedAwayError(BrokenLinkError):
    """A neighbor serves no state; `refusal` is NOT_NOW or NEVER."""

    def __init__(self, refusal: int) -> None:
        super().__init__("turned away")
        self.refusal = refusal


class Part(NamedTuple):
    """Some bytes of a tensor, which has `total_bytes`."""

    name: str
    start: int
    stop: int
    total_bytes: int


class Piece(NamedTuple):
    """Parts that must be of one step of one neighbor."""

    parts: tuple[Part, ...]
    is_constant: bool

    @property
    def nbytes(self) -> int:
        return sum(part.stop - part.start for part in self.parts)

    @classmethod
    def from_words(cls, words: list[Any]) -> "Piece":
        """Read a piece that JSON has made a list."""
        return cls(tuple(Part(*part) for part in words[0]), words[1])


def split_state(handover: Handover) -> list[Piece]:
    """Return the pieces of a state; none if it is small."""
    constants = [([name], True) for name in handover.list_constants()]
    groups = [*((names, False) for names in handover.list_separable()), *constants]
    pieces = [piece for names, is_constant in groups for piece in _split_group(handover.tensors, names, is_constant)]
    return pieces if sum(piece.nbytes for piece in pieces) > SMALL_BYTES else []


def _split_group(tensors: Mapping[str, Tensor], names: list[str], is_constant: bool) -> Iterator[Piece]:
    """Cut tensors of one shape at the same elements. Others, such as the factors of a preconditioner, stay whole."""
    members = {name: tensors[name] for name in names if tensors[name].numel() > 1}
    is_elementwise = len({tensor.shape for tensor in members.values()}) == 1
    count = -(-sum(tensor.nbytes for tensor in members.values()) // PIECE_BYTES) if is_elementwise else bool(members)
    for number in range(count):
        parts = []
        for name, tensor in members.items():
            start, stop = (tensor.numel() * end // count * tensor.element_size() for end in (number, number + 1))
            parts.append(Part(name, start, stop, tensor.nbytes))
        yield Piece(tuple(parts), is_constant)


def _view_bytes(tensors: Mapping[str, Tensor], part: Part) -> Tensor:
    tensor = tensors.get(part.name)
    if tensor is None or tensor.nbytes != part.total_bytes:
        raise TurnedAwayError(NOT_NOW)  # such as an optimizer that has not stepped yet
    return tensor.view(-1).view(torch.uint8)[part.start : part.stop]


def _copy_piece(tensors: Mapping[str, Tensor], piece: Piece) -> memoryview:
    return torch.cat([_view_bytes(tensors, part).cpu() for part in piece.parts]).numpy().data


def _send_words(stream: SealedStream, *words: Any) -> None:
    stream.send(json.dumps(words).encode())


def serve_state(stream: SealedStream, request_copy: Callable[[Copy[Any]], Future[Any]]) -> None:
    """Answer the requests of a node that comes back, until it closes the stream; then raise BrokenLinkError.

    Args:
        request_copy: has a function called between two steps; the outcome may be TurnedAwayError.
    """

    def copy_between_steps(copy: Copy[T]) -> T:
        outcome: Future[T] = request_copy(copy)
        while not wait([outcome], _ALIVE_EVERY_S).done:
            _send_words(stream, "wait")
        return outcome.result()

    constants: dict[str, Tensor] | None = None
    while True:
        request = json.loads(stream.receive(_MOST_TEXT_BYTES))
        pieces = {Piece.from_words(words): digest for words, digest in request}
        changing = [piece for piece in pieces if not piece.is_constant]
        try:
            if not pieces:
                _send_head(stream, *copy_between_steps(_copy_head))
                continue
            copies: dict[Piece, memoryview] = {}
            if changing or constants is None:
                copies, constants = copy_between_steps(lambda _, state, due=changing: _copy_pieces(state, due))  # type: ignore[misc]
        except TurnedAwayError as error:
            _send_words(stream, "refused", error.refusal)
            continue
        _send_words(stream, "granted")
        for piece, digest in pieces.items():
            content = _copy_piece(constants or {}, piece) if piece.is_constant else copies.pop(piece)
            stream.send(b"" if digest and digest == sha256(content).hexdigest() else content)


def _copy_pieces(state: Handover, pieces: list[Piece]) -> tuple[dict[Piece, memoryview], dict[str, Tensor]]:
    """Return copies of some pieces, and the constant tensors themselves."""
    copies = {piece: _copy_piece(state.tensors, piece) for piece in pieces}
    return copies, {name: state.tensors[name] for name in state.list_constants()}


def _copy_head(round: int, state: Handover) -> tuple[list[Any], dict[str, Tensor]]:
    """Return round, document, pieces and the kinds of their tensors; and copies of all other tensors."""
    pieces = split_state(state)
    large = {part.name: state.tensors[part.name] for piece in pieces for part in piece.parts}
    kinds = {name: [str(tensor.dtype).removeprefix("torch."), tensor.shape] for name, tensor in large.items()}
    small = {name: tensor.to("cpu", copy=True) for name, tensor in state.tensors.items() if name not in large}
    return [round, state.document, pieces, kinds], small


def _send_head(stream: SealedStream, description: list[Any], tensors: dict[str, Tensor]) -> None:
    _send_words(stream, "granted")
    stream.send(write_bytes(description, tensors))


def _request(stream: SealedStream, pieces: Sequence[tuple[Piece, str]]) -> None:
    """Ask for pieces, each with the digest of what this node has, or for the head; return once it is on its way."""
    _send_words(stream, *pieces)
    deadline = monotonic() + LONGEST_WAIT_S
    while (answer := json.loads(stream.receive(_MOST_TEXT_BYTES))) == ["wait"]:
        if monotonic() > deadline:
            raise TurnedAwayError(NOT_NOW)
    if answer != ["granted"]:
        raise TurnedAwayError(answer[1])


class StateFetch:
    """The state of one node that comes back. What has arrived stays if an attempt fails.

    Args:
        own: the node's present state; its constant tensors are overwritten where the neighbors' differ.
        call: returns a stream to a neighbor's `serve_state`.
        notify: called with lines of progress.

    Attributes:
        progressed_at: the time of `monotonic` at which the last piece has arrived.
    """

    def __init__(
        self, node: int, own: Handover, call: Callable[[int], SealedStream], notify: Callable[[str], None]
    ) -> None:
        self._node = node
        self._call = call
        self._notify = notify
        self._own = {name: own.tensors[name] for name in own.list_constants()}
        self._tensors: dict[str, Tensor] = {}
        self._lock = Lock()  # of all that follows
        self._arrived: set[Piece] = set()
        self._missing: dict[Piece, bool] = {}  # whether each has been asked for
        self._sources: set[int] = set()
        self._told_at = monotonic()
        self.progressed_at = -inf

    def run(self, neighbor: int, helpers: Sequence[int]) -> tuple[int, Handover]:
        """Return a neighbor's next round and its state, of which helpers send pieces too.

        Raises:
            BrokenLinkError: that neighbor has failed, or turns this node away.
            OSError: it cannot be called.
        """
        while True:
            with closing(self._call(neighbor)) as stream:
                _request(stream, [])
                (round, document, pieces, kinds), small = read_bytes(bytes(stream.receive(_MOST_HEAD_BYTES)))
            self._prepare([*map(Piece.from_words, pieces)], kinds)
            if not self._missing:
                return round, Handover(document, small | {name: self._tensors[name] for name in kinds})
            is_over = Event()
            for helper in helpers:
                Thread(target=self._help, args=(helper, is_over), name="state transfer", daemon=True).start()
            try:
                self._fetch_pieces(neighbor, is_over)
            finally:
                with self._lock:  # so that no helper writes any more
                    is_over.set()

    def name_sources(self, neighbor: int) -> str:
        """Return `node 1`, or `node 1 and pieces from 2, 3`, where `neighbor` has sent the head."""
        others = ", ".join(map(str, sorted(self._sources - {neighbor})))
        return f"node {neighbor} and pieces from {others}" if others else f"node {neighbor}"

    def _prepare(self, pieces: list[Piece], kinds: dict[str, list[Any]]) -> None:
        """Provide memory for the large tensors of a head, and find out which of its pieces are missing."""
        for name, (dtype_name, shape) in kinds.items():
            kind = getattr(torch, dtype_name), torch.Size(shape)
            fitting = (each.get(name) for each in (self._tensors, self._own))
            found = next((each for each in fitting if each is not None and (each.dtype, each.shape) == kind), None)
            if found is None or found is not self._tensors.get(name):
                self._arrived = {piece for piece in self._arrived if all(part.name != name for part in piece.parts)}
            self._tensors[name] = torch.empty(shape, dtype=kind[0], device="cpu") if found is None else found
        self._missing = {piece: False for piece in pieces if piece not in self._arrived}

    def _help(self, helper: int, is_over: Event) -> None:
        while not is_over.is_set():
            with suppress(BrokenLinkError, OSError, RuntimeError):  # the others send its pieces
                self._fetch_pieces(helper, is_over)
            is_over.wait(_RETRY_S)

    def _fetch_pieces(self, neighbor: int, is_over: Event) -> None:
        """Get pieces from one neighbor until none is missing."""
        request_bytes = FIRST_REQUEST_BYTES
        with closing(self._call(neighbor)) as stream:
            while not is_over.is_set() and (pieces := self._choose_pieces(request_bytes)):
                request = [(piece, self._digest_own(piece)) for piece in pieces]
                asked_at = monotonic()
                _request(stream, request)
                granted_at = monotonic()
                for piece in pieces:
                    self._keep(piece, stream.receive(piece.nbytes), neighbor, is_over)
                    if is_over.is_set() or not self._missing:
                        return
                if granted_at - asked_at > (monotonic() - asked_at) / 10:
                    request_bytes = min(2 * request_bytes, LARGEST_REQUEST_BYTES)

    def _choose_pieces(self, most_bytes: int) -> list[Piece]:
        """Return pieces that nobody was asked for. At last return those of others, from the end: they may be slow."""
        with self._lock:
            unasked = [piece for piece, is_asked in self._missing.items() if not is_asked]
            chosen: list[Piece] = []
            for piece in unasked or [*reversed(self._missing)]:
                if most_bytes <= 0:
                    break
                self._missing[piece] = True
                chosen.append(piece)
                most_bytes -= piece.nbytes
            return chosen

    def _digest_own(self, piece: Piece) -> str:
        name = piece.parts[0].name
        return sha256(_copy_piece(self._own, piece)).hexdigest() if self._own.get(name) is self._tensors[name] else ""

    def _keep(self, piece: Piece, content: bytearray, neighbor: int, is_over: Event) -> None:
        """Write a piece to its tensors; it is empty if they have it already."""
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
        arrived, missing = (sum(piece.nbytes for piece in pieces) for pieces in (self._arrived, self._missing))
        self._notify(f"node {self._node} is coming back: it has {decimal(arrived)} of {decimal(arrived + missing)}")
