"""Wide networks make better use of many nodes than deep ones.

Paper: Chen, Wang, Zhao, Papailiopoulos and Koutris 2018, The Effect of Network Width on the Performance of Large-batch
Training, arXiv:1806.03791.

The useful batch size grows with the gradients' diversity, the mean of |g|^2 over |mean g|^2, taken over samples. At an
equal number of parameters, wide networks have more of it than deep ones.

Covers: linear networks with a random teacher of the same shape.
Our form: D-SGD with one sample per node, at the best of several learning rates. All-reduce is simulated by one node
with the global batch.
Checked against: nothing yet.
Run: python width.py
"""

from functools import partial, reduce
from itertools import pairwise

import torch

import decentral

SHAPES = {"wide": (16, 96, 1), "deep": (16, 16, 16, 16, 16, 16, 16, 1)}
RATES, ROUNDS, TARGET, NODES = [2.0**-power for power in range(2, 11)], 130, 0.01, (2, 8, 32)


def draw_network(shape, generator=None):
    return [torch.randn(rows, columns, generator=generator) / rows**0.5 for rows, columns in pairwise(shape)]


def compute_loss(network, inputs, teacher):
    return (reduce(torch.matmul, network, inputs) - inputs @ teacher).square().mean(-2).sum() / 2


def measure_diversity(shape):
    """Return the median gradient diversity over 30 initial models."""
    ratios = []
    for _ in range(30):
        inputs, teacher = torch.randn(500, 1, shape[0]), reduce(torch.matmul, draw_network(shape))
        by_sample = torch.vmap(torch.func.grad(compute_loss), (None, 0, None))(draw_network(shape), inputs, teacher)
        gradients = torch.cat([each.flatten(1) for each in by_sample], 1)
        ratios.append(gradients.square().sum(1).mean() / gradients.mean(0).square().sum())
    return torch.stack(ratios).median()


async def descend(peer, shape, batch):
    """Train one network for each learning rate, and record its error as a linear map."""
    common, rates = peer.generator("networks", common=True), torch.tensor(RATES)[:, None, None]
    teacher = reduce(torch.matmul, draw_network(shape, common))
    network = [layer.repeat(len(RATES), 1, 1) for layer in draw_network(shape, common)]
    for _ in range(ROUNDS):
        peer.record(error=(reduce(torch.matmul, network) - teacher).square().sum((1, 2)))
        loss = compute_loss([layer.requires_grad_() for layer in network], torch.randn(batch, shape[0]), teacher)
        pairs = zip(network, torch.autograd.grad(loss, network), strict=True)
        network = await peer.mix([layer.detach() - rates * gradient for layer, gradient in pairs])


def count_rounds(shape, nodes, batch):
    """Count the rounds until the nodes' mean error has fallen to a hundredth, at the best learning rate."""
    errors = (
        decentral.run_program(partial(descend, shape=shape, batch=batch), "ring", nodes=nodes).stack("error").mean(0)
    )
    reached = (errors < TARGET * errors[0]).any(1).nonzero()
    return str(int(reached[0])) if len(reached) else f"over {ROUNDS}"


def main():
    torch.manual_seed(0)
    print(f"{'rounds on nodes':18}", *(f"{nodes:9}" for nodes in (1, *NODES)))
    rounds = {}
    for name, shape in SHAPES.items():
        alone = count_rounds(shape, 1, 1)
        rounds[name, "ring"] = [count_rounds(shape, nodes, 1) for nodes in NODES]
        rounds[name, "all-reduce"] = [count_rounds(shape, 1, nodes) for nodes in NODES]
        for way in ("ring", "all-reduce"):
            print(f"{name:6}{way:12}", *(f"{count:>9}" for count in (alone, *rounds[name, way])))
    wide, deep = (
        f"{' and '.join(rounds[name, 'all-reduce'][::2])} rounds (gradient diversity {measure_diversity(shape):.0f})"
        for name, shape in SHAPES.items()
    )
    print(f"With all-reduce on 2 and 32 nodes, the wide network takes {wide}, and the deep one {deep}.")


if __name__ == "__main__":
    main()
