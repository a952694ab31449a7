"""Streams on a fixed schedule, from their equations; the symbols are those of `oracle`, and of the method's module."""

from collections import defaultdict
from collections.abc import Sequence
from math import ceil, floor

import numpy as np

from tests.algorithms.contract.oracle import Gradients, Matrix, Sgd
from tests.compression.reference import round_by_blocks, round_scale

Stream = tuple[Sequence[int], int, int]
"""Members, bits and color."""


def subtract_rounded(mean: Matrix, offer: Matrix, bits: int) -> Matrix:
    """Q(mean) - Q(offer) of one block; at 16 bits without what may be rounding."""
    difference = round_by_blocks(mean, bits) - round_by_blocks(offer, bits)
    if bits < 16:
        return difference
    units = sum(round_scale(np.abs(values).max() / 32767) for values in (mean, offer))
    return np.where(np.abs(difference) <= 2 * units, 0, difference).astype(np.float32).astype(np.float64)


def average(offers: dict[int, Matrix], owner: int, bits: int) -> tuple[Matrix, dict[int, Matrix]]:
    """The mean m, and each member's change; they sum to zero."""
    mean = sum(q if i == owner else round_by_blocks(q, bits) for i, q in offers.items()) / len(offers)
    changes = {i: subtract_rounded(mean, q, bits) for i, q in offers.items() if i != owner}
    return round_by_blocks(mean, bits), changes | {owner: -sum(changes.values(), 0 * mean)}


def scheduled_streams(
    X: Matrix,
    grad: Gradients,
    sgd: Sgd,
    rounds: int,
    streams: Sequence[Stream],
    *,
    fragment: int,
    fragments_per_step: float,
    delay: int,
    outer_momentum: float = 0.0,
    outer_lr: float = 1.0,
    overlaps: bool = False,
) -> Matrix:
    """A node offers a + eta (w + mu b+), where w = s - a and b+ = mu b + w; changes by averaging move a and b."""
    A, B, R = X.copy(), np.zeros_like(X), np.stack([X[0] * (bits < 16) for _, bits, _ in streams])
    fragments, colors, due = -(-X.shape[1] // fragment), 1 + max(color for *_, color in streams), defaultdict(list)
    J = np.zeros((len(streams), len(X), fragments))  # outer steps since each stream's last average
    for t in range(rounds):
        before, X = X, X - sgd.step(grad(X), at=X)
        S = before if overlaps else X.copy()
        for n in range(floor(fragments_per_step * t), floor(fragments_per_step * (t + 1))):
            for index, (members, bits, color) in enumerate(streams):
                lap, f = divmod(n + color * fragments // colors, fragments)
                at = [*members], slice(f * fragment, (f + 1) * fragment)
                B[at] = outer_momentum * B[at] + S[at] - A[at]
                A[at] += outer_lr * (S[at] - A[at] + outer_momentum * B[at])
                offers = dict(zip(members, A[at] - R[index, at[1]], strict=True))
                mean, changes = average(offers, members[(f + lap) % len(members)], bits)
                R[index, at[1]] += mean * (bits < 16)
                J[:, at[0], f] += 1
                since, J[index, :, f] = J[index, at[0], f, None], 0
                due[t + delay].append((at, A[at] - S[at], np.stack([changes[i] for i in members]), since))
        for at, leap, change, since in due.pop(t, ()):
            X[at] += leap + change
            A[at] += change
            B[at] += change / (since * outer_lr * max(1 + outer_momentum, outer_momentum / (1 - outer_momentum)))
    return X


def whole_passes(
    X: Matrix,
    grad: Gradients,
    sgd: Sgd,
    rounds: int,
    streams: Sequence[Stream],
    *,
    fragment: int,
    pass_steps: int,
    delay: int = 0,
    warmup: int = 0,
) -> Matrix:
    """Each section of the model goes through the colors in turn, and stays with each for `delay` steps."""
    R = np.stack([X[0] * (bits < 16) for _, bits, _ in streams])
    width = max(len(members) for members, *_ in streams)
    fragments = -(-X.shape[1] // fragment)
    waves = -(-fragments // width)
    sections = pass_steps // delay if delay else 1
    slots = [warmup - 1 + ceil((n + 1) * pass_steps / sections) for n in range(rounds)]
    due = defaultdict(list)
    for t in range(rounds):
        X = X - sgd.step(grad(X), at=X)
        for at, change in due.pop(t, ()):
            X[at] += change
        for index, (members, bits, color) in sorted(enumerate(streams), key=lambda pair: pair[1][2]):
            own_slots = slots[color:] if delay else slots
            begun = range(fragments if t < warmup else 0)
            if t in own_slots:
                section = own_slots.index(t) % sections
                first, last = (each * waves // sections * width for each in (section, section + 1))
                begun = range(first, min(last, fragments))
            for f in begun:
                at = [*members], slice(f * fragment, (f + 1) * fragment)
                offers = dict(zip(members, X[at] - R[index, at[1]], strict=True))
                mean, changes = average(offers, members[f % len(members)], bits)
                R[index, at[1]] += mean * (bits < 16)
                change = np.stack([changes[i] for i in members])
                if delay and t >= warmup:
                    due[t + delay].append((at, change))
                else:
                    X[at] += change
    return X
