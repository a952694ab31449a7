"""Estimates how far a node's model is from its neighbors', from what the method receives anyway.

With x_j the models of an exchange, as they were sent, the distance of node i is

    || sum_j w_ij x_j / sum_j w_ij - x_i ||        both sums over the neighbors j that it has heard from

An exchange only copies a fixed sample of every parameter tensor (`weight_sample.py`); the rest is done when somebody
asks. The sample of a small model is the whole model.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import sqrt
from typing import Any

import torch
from torch import Tensor

from decentral.interface.effects import PieceWork
from decentral.interface.weight_sample import WeightSample, build_norm_sample
from decentral.topology.mixing import Row

UNKNOWN = -1.0
"""Stands for a distance that is not known; NaN would be no valid JSON."""

Terms = Sequence[tuple[float, Tensor]]


def sum_neighbor_weights(row: Row) -> float:
    """Return the share of the neighbors in a gossip step."""
    return sum(row.weights.values()) - row.weights[row.node]


class DistanceMeter:
    """Keeps what is needed for the distance at a node's last exchange. Without a model it does nothing.

    A vector that is shorter than the model is taken for a random part of it.

    Args:
        x: `(d,)`, the node's model.
        sizes: of its parameter tensors.

    Example:
        >>> await peer.mix_(peer.meter.mark(state.half))
    """

    def __init__(self, x: Tensor | None = None, sizes: Sequence[int] = ()) -> None:
        self._x = x
        self._marked = x
        self._marked_scale = 1.0
        self._samples: dict[int, WeightSample] = {}  # by the vector's length
        self._compute: Callable[[], Tensor | float] = lambda: UNKNOWN
        self._parts: dict[int, tuple[Tensor | float, float, int]] = {}  # norm, share and length, by fragment
        self._pending: tuple[Tensor, Any] | None = None  # a distance on its way from a GPU, and its CUDA event
        if x is not None and sum(sizes) == len(x):
            self._samples[len(x)] = build_norm_sample(sizes, x.device)

    def mark(self, vector: Tensor, scale: float = 1.0) -> Tensor:
        """Note that a vector that is sent in place of `state.x` is `scale` times the model, and return it."""
        if self._x is not None:
            self._marked = vector
            self._marked_scale = scale
        return vector

    def find_scale(self, vector: Tensor) -> float:
        """Return 1 for the model, the scale of a marked vector, and 0 for any other."""
        return 1.0 if vector is self._x else self._marked_scale if vector is self._marked else 0.0

    def record(self, terms: Terms, share: float = 1.0) -> None:
        """Record vectors `(d,)` with factors, whose sum is `share` times the way from the model to its neighbors."""
        if self._x is not None and terms and share > 0:
            sample = self._get_sample(terms[0][1])
            self._keep(sample, partial(_add_up, [(factor / share, sample.take(vector)) for factor, vector in terms]))

    @contextmanager
    def follow(self, x: Tensor, share: float | Callable[[], float]) -> Iterator[None]:
        """Record a context that moves `x: (d,)` by `share` of the way to its neighbors; a function is called after."""
        if self._x is None:
            yield
            return
        sample = self._get_sample(x)
        before = sample.take(x)
        yield
        if (moved := share() if callable(share) else share) > 0:
            self._keep(sample, partial(_add_up, [(1 / moved, sample.take(x)), (-1 / moved, before)]))

    @contextmanager
    def follow_pieces(self, x: Tensor, share: float, work: PieceWork) -> Iterator[PieceWork]:
        """Do as `follow` for a mixing that writes x piece by piece; yield the work to use in place of `work`."""
        sample = self._get_sample(x)
        sent: list[Tensor] = []
        yield sample.take_as_written(x, work, sent.append)
        if share > 0:
            self._keep(sample, partial(_add_up, [(1 / share, sample.take(x)), (-1 / share, sent[0])]))

    def record_sums(self, own: tuple[Tensor, ...], others: Sequence[tuple[float, tuple[Tensor, ...]]]) -> None:
        """Record push-sum's pairs of a sum `(d,)` and its weight `()`: the node's, and its neighbors' with factors."""
        if self._x is None or not others:
            return
        sample = self._get_sample(own[0])
        sums = [(factor, sample.take(total)) for factor, (total, _) in others]
        masses = [(factor, mass.clone()) for factor, (_, mass) in others]
        own_sum = sample.take(own[0])
        own_mass = own[1].clone()
        self._keep(sample, lambda: _add_up(sums) / _add_up(masses) - own_sum / own_mass, masses)

    def record_part(self, part: int, change: Tensor, share: float) -> None:
        """Record that a fragment has moved by `change: (n,)`, `share` of the way to its neighbors; from any thread."""
        self.record_part_norm(part, torch.linalg.vector_norm(change), len(change), share)

    def record_part_norm(self, part: int, norm: Tensor | float, length: int, share: float) -> None:
        """Do as `record_part`, for a change of which only the norm and the length are known."""
        if self._x is not None and share > 0:
            self._parts[part] = norm, share, length
            self._compute = partial(_join_parts, self._parts, len(self._x))  # a method would keep the model in a cycle

    def read(self) -> float:
        """Return the distance; UNKNOWN before the first. On a GPU it is the last one that has reached the host."""
        pending = self._pending
        return float(pending[0] if pending is not None and pending[1].query() else self._compute())

    def _get_sample(self, vector: Tensor) -> WeightSample:
        if len(vector) not in self._samples:
            self._samples[len(vector)] = build_norm_sample([len(vector)], vector.device)
        return self._samples[len(vector)]

    def _keep(self, sample: WeightSample, compute_offset: Callable[[], Tensor], masses: Terms = ()) -> None:
        x = self._x
        assert x is not None

        def compute() -> Tensor:
            distance = sample.estimate_norm(compute_offset()) * (len(x) / sample.length) ** 0.5
            return torch.where(_add_up(masses) > 0, distance, UNKNOWN) if masses else distance

        if not x.is_cuda:
            self._compute = compute
        elif self._pending is None or self._pending[1].query():
            last = self.read()
            self._compute = lambda: last
            self._pending = start_copy_to_host(compute())


def start_copy_to_host(number: Tensor) -> tuple[Tensor, Any]:
    """Return where a GPU's number `()` will be in CPU memory, and the CUDA event of its arrival."""
    host = torch.empty((), dtype=number.dtype, device="cpu", pin_memory=True).copy_(number, non_blocking=True)
    arrived = torch.cuda.Event()  # type: ignore[no-untyped-call]
    arrived.record(torch.cuda.current_stream(number.device))
    return host, arrived


def _add_up(terms: Terms) -> Tensor:
    return torch.stack([factor * _widen(vector) for factor, vector in terms]).sum(0)


def _widen(vector: Tensor) -> Tensor:
    return vector.to(torch.float64 if vector.is_cpu else torch.promote_types(vector.dtype, torch.float32))


def _join_parts(by_fragment: Mapping[int, tuple[Tensor | float, float, int]], length: int) -> float:
    """Return the distance of a model of `length` elements, given the norm, share and length of some fragments."""
    parts = [*by_fragment.values()]
    squares = sum((float(norm) / share) ** 2 for norm, share, _ in parts)
    size = sum(size for *_, size in parts)
    return sqrt(squares * length / size)
