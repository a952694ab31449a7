"""Remedies for the drift of `streaming` on non-IID data, in a fast approximation of one group.

    python -m launch.benchmarks.drift_study

Eight nodes take the 1,000 steps of `streaming_images` as one batched computation, and average 32 fragments in turn, in
2 bits and with the growing outer momentum of `streaming`. A fragment is in flight for a quarter of the sync interval.
Each remedy has the best of three strengths at seeds 0 and 1. A cell is the averaged model's mean test loss at seeds 2
to 6.
"""

from dataclasses import dataclass, replace
from math import inf, prod
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, one_hot, pad

from decentral.compression.stream_codes import CODES
from decentral.config.loading import validate_sections
from decentral.data.loading import load_data

NODES, STEPS, BATCH, FRAGMENTS, LR, MOMENTUM = 8, 1000, 16, 32, 0.22, 0.8
SHAPES = [(96, 196), (96,), (96, 96), (96,), (10, 96), (10,)]
SIZES = [*map(prod, SHAPES)]


@dataclass(frozen=True)
class Remedy:
    """Strengths; 0 leaves a part out."""

    outer: float = 0.0  # quasi-global outer momentum; `streaming` has 1
    inner: float = 0.0  # each local step also goes this share of the group's mean way
    tracking: float = 0.0  # each local step also makes up this share of the node's drift, as in SCAFFOLD
    priority: float = 0.0  # a fragment's turn comes sooner by this power of its drift


STRENGTHS = {"inner": (0.05, 0.1, 0.2), "tracking": (0.03, 0.1, 0.3), "priority": (0.25, 0.5, 1.0)}


def run_layers(x: Tensor, inputs: Tensor) -> tuple[list[Tensor], list[Tensor]]:
    """Return the weights, and the inputs and outputs of the layers, for models `(n, d)` and images `(n, b, 196)`."""
    blocks = [block.view(len(x), *shape) for block, shape in zip(x.split(SIZES, 1), SHAPES, strict=True)]
    values = [inputs]
    for weight, bias in zip(blocks[::2], blocks[1::2], strict=True):
        values.append(torch.baddbmm(bias[:, None], values[-1], weight.mT))
        if len(values) < 4:
            values[-1].relu_()
    return blocks[::2], values


def compute_gradients(x: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
    weights, values = run_layers(x, inputs)
    error, blocks = (values.pop().softmax(2) - one_hot(labels, 10)) / BATCH, []
    for weight, value in zip(weights[::-1], values[::-1], strict=True):
        blocks = [(error.mT @ value).flatten(1), error.sum(1), *blocks]
        error = (error @ weight) * (value > 0) if value is not inputs else error
    return torch.cat(blocks, 1)


def round_rows(rows: Tensor) -> Tensor:
    padded = pad(rows, (0, -rows.shape[1] % 64)).reshape(-1)
    rounded = CODES[2].unpack(CODES[2].pack(padded), len(padded)).to(padded.dtype)
    return rounded.view(len(rows), -1)[:, : rows.shape[1]]


def draw_batches(labels: Tensor, alpha: float, seed: int) -> Tensor:
    """Return the samples `(STEPS, NODES, BATCH)` of a Dirichlet partition that leaves no node nearly empty."""
    random = np.random.default_rng(seed)
    while True:
        shares = random.dirichlet([alpha] * NODES, 10).cumsum(1)
        owners = (random.random(len(labels))[:, None] > shares[labels.numpy(), :-1]).sum(1)
        if np.bincount(owners, minlength=NODES).min() > 100:
            drawn = [random.choice(np.flatnonzero(owners == node), (STEPS, BATCH)) for node in range(NODES)]
            return torch.from_numpy(np.stack(drawn, 1))


def train(data: list[Tensor], alpha: float, pass_steps: int, remedy: Remedy, seed: int) -> float:
    """Return the test loss of the merged model."""
    inputs, labels, test_inputs, test_labels = data
    torch.manual_seed(seed)
    first = [(2 * torch.rand(size) - 1) / width**0.5 for size, width in zip(SIZES, [196] * 2 + [96] * 4, strict=True)]
    x = torch.cat(first).repeat(NODES, 1)
    length, delay = -(-sum(SIZES) // FRAGMENTS), max(round(pass_steps / 4), 1)
    push = torch.zeros_like(x)
    models, anchors, pushes, references = (each.split(length, 1) for each in (x, x.clone(), push, x[:1].clone()))
    counts, turns, paths, drifts = [0] * FRAGMENTS, [0] * FRAGMENTS, [0.0] * FRAGMENTS, [inf] * FRAGMENTS
    flights: dict[int, tuple[int, Tensor, Tensor, Tensor, float, float]] = {}
    path = 0.0  # the sum of the schedule's factors
    for step, batch in enumerate(draw_batches(labels, alpha, seed)):
        path += (factor := min((step + 1) / 50, (STEPS - step) / (STEPS - 50)))
        x.add_(compute_gradients(x, inputs[batch], labels[batch]), alpha=-LR * factor).add_(push, alpha=factor)
        for f in [f for f, flight in flights.items() if flight[0] <= step]:
            _, change, leap, mean_way, momentum, span = flights.pop(f)
            models[f].add_(change + leap)
            anchors[f].add_(change, alpha=1 - remedy.outer * min(momentum / (1 + momentum), 1 - momentum))
            if remedy.inner:
                pushes[f].copy_(remedy.inner / span * mean_way)
            pushes[f].add_(change, alpha=remedy.tracking / span)
            drift = float(change.square().mean() / span) ** (remedy.priority / 2)
            drifts[f] = drift if drifts[f] == inf else 0.7 * drifts[f] + 0.3 * drift
        for _ in range((step + 1) * FRAGMENTS // pass_steps - step * FRAGMENTS // pass_steps):
            f = max({*range(FRAGMENTS)} - flights.keys(), key=lambda f: (step + 1 - turns[f]) * drifts[f])
            counts[f] += 1
            momentum, way, owner = min(MOMENTUM, counts[f] / (counts[f] + 3)), models[f] - anchors[f], f % NODES
            anchors[f].copy_(models[f])
            offers = round_rows(exact := models[f] + momentum * way - references[f])
            offers[owner] = exact[owner]
            references[f].add_(mean := round_rows(offers.mean(0, keepdim=True)))
            change = mean - offers
            change[owner] -= change.sum(0)
            flights[f] = step + delay, change, momentum * way, way.mean(0), momentum, path - paths[f]
            turns[f], paths[f] = step, path
    loss = cross_entropy(run_layers(x.mean(0, keepdim=True), test_inputs[None])[1][-1][0], test_labels)
    return float(loss.nan_to_num(inf))


def measure(data: list[Tensor], pass_steps: int, remedy: Remedy, tuned: str | None) -> list[str]:
    """Return the strength of the part that is `tuned`, and the losses on skewed and on even data."""

    def compute_loss(trial: Remedy, alpha: float = 0.1, seeds: range = range(2)) -> float:
        return fmean(train(data, alpha, pass_steps, trial, seed) for seed in seeds)

    if tuned:
        remedy = min((replace(remedy, **{tuned: strength}) for strength in STRENGTHS[tuned]), key=compute_loss)
    losses = [f"{compute_loss(remedy, alpha, range(2, 7)):.3f}" for alpha in (0.1, 1000.0)]
    return [f"{tuned} {getattr(remedy, tuned)}" if tuned else "", *losses]


def main() -> None:
    section = validate_sections(data={"name": "fashion-mnist", "size": 14}).data
    data = [
        each.flatten(1) if each.dim() > 1 else each
        for each in load_data(section, NODES, 0, Path(), torch.float32).tensors
    ]
    print("| sync interval, steps | quasi-global outer momentum | further remedy | loss, Dirichlet(0.1) | loss, IID |")
    for pass_steps in (8, 27):
        for outer in (0.0, 1.0):
            for tuned in (None, *STRENGTHS):
                cells = measure(data, pass_steps, Remedy(outer), tuned)
                print(f"| {pass_steps} | {'yes' if outer else 'no'} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
