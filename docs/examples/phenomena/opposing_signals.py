"""Two small groups of samples whose losses oscillate in opposite phase.

Paper: Rosenfeld and Risteski 2024, Outliers with Opposing Signals Have an Outsized Effect on Neural Network
Optimization, arXiv:2311.04163.

Two groups share one large feature s and have opposite targets. A step multiplies the difference of their losses by
1 - eta h, where h is the curvature along s. As the network fits the other samples, h grows until the factor falls
below -1.

Covers: sharpening and alternation, in a two-layer linear network with full batches; not real images.
Our form: D-SGD with both groups on one node, or on opposite nodes of a ring.
Checked against: nothing yet.
Run: python opposing_signals.py
"""

from functools import partial

import torch
from matplotlib.figure import Figure

import decentral

NODES, SAMPLES, GROUP, FEATURES, WIDTH, SIGNAL, RATE, STEPS = 4, 200, 10, 5, 4, 12.0, 0.04, 150
PLACES = {"one node": (0, 0), "opposite nodes": (0, 2)}


async def descend(peer, loss, x, rate, steps, mixes=True):
    for _ in range(steps):
        peer.record(x=x)
        x = x - rate * torch.autograd.functional.jacobian(loss, x)
        x = await peer.mix(x) if mixes else x


def predict(x, inputs):
    """The last row of `x: (..., FEATURES + 2, WIDTH)` is the second layer."""
    return (inputs @ x[..., :-1, :] @ x[..., -1, :, None])[..., 0]


async def train(peer, places, mixes):
    inputs = torch.cat([torch.zeros(SAMPLES // NODES, 1), torch.randn(SAMPLES // NODES, FEATURES)], 1)
    targets = 2 * inputs.sum(1)
    for group, node in enumerate(places):
        if node == peer.node:
            rows = slice(group * GROUP, (group + 1) * GROUP)
            inputs[rows], targets[rows] = SIGNAL * torch.eye(FEATURES + 1)[0], (-1) ** group
    start = 0.1 * torch.randn(FEATURES + 2, WIDTH, generator=peer.generator("start", common=True))
    await descend(peer, lambda x: (predict(x, inputs) - targets).square().mean() / 2, start, RATE, STEPS, mixes)


def measure_losses(graph, places):
    """Return both groups' losses at the averaged model, `(steps, 2)`. Without a graph, nodes train alone."""
    run = decentral.run_program(partial(train, places=places, mixes=bool(graph)), graph or "ring", nodes=NODES)
    return (predict(run.stack("x").mean(0), SIGNAL * torch.eye(FEATURES + 1)[:1]) - torch.tensor([1, -1])).square() / 2


def count_turns(losses):
    """Count the steps in which the worse group changes, by more than a tenth of its loss."""
    difference = losses[:, 0] - losses[:, 1]
    return int(((difference[1:] * difference[:-1] < 0) & (difference[1:].abs() > 0.05)).sum())


def main():
    torch.set_default_dtype(torch.float64)
    figure, turns = Figure(figsize=(7, 2.6), layout="constrained"), {}
    for axes, (place, nodes) in zip(figure.subplots(1, 2, sharey=True), PLACES.items(), strict=True):
        for name, graph in {"alone": None, "ring": "ring", "all-reduce": "complete"}.items():
            losses = measure_losses(graph, nodes)
            turns[name, place] = count_turns(losses)
            print(f"{name:12}{place:16}{turns[name, place]:4} crossings")
            if name == "ring":
                axes.semilogy(losses, linewidth=0.7, label=["target +1", "target -1"])
                axes.set(title=f"ring, groups on {place}", xlabel="step", ylim=(0.01, 200))
    figure.axes[0].set_ylabel("loss of the group")
    figure.axes[1].legend(frameon=False)
    figure.savefig("opposing_signals.png")
    counts = turns["ring", "one node"], turns["ring", "opposite nodes"], turns["all-reduce", "one node"]
    print(
        "The groups' losses clearly cross {} times if both are on one node of a ring, {} times on opposite nodes, "
        "and {} times with all-reduce.".format(*counts)
    )


if __name__ == "__main__":
    main()
