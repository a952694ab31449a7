"""With a large learning rate, SGD oscillates and so learns a weak feature.

Paper: Lu, Wu, Yang and Zou 2024, Benign Oscillation of SGD with Large Learning Rates, arXiv:2310.17074.

The output is f = relu(2 a)^2 + relu(0.4 b)^2, and the loss (f - 1)^2 / 4. At a small learning rate, the strong feature
a fits the data, and learning stops. Above a learning rate of 0.25, the output oscillates, its errors do not cancel, and
b keeps growing.

Covers: the mechanism, on one sample; not the bounds on the test error.
Our form: D-SGD, with equal nodes and with a strong feature whose size differs by node.
Checked against: nothing yet.
Run: python weak_features.py
"""

from functools import partial

import torch

import decentral

RATES, STEPS, WEAK = (0.02, 0.3), 1000, 0.4
STRONG = {"equal": (2.0, 2.0, 2.0, 2.0), "unequal": (1.8, 2.2, 1.9, 2.1)}


async def descend(peer, strong, mixes):
    """Return the weak term at the end, for each learning rate."""
    sizes, x = torch.tensor([strong[peer.node], WEAK]), torch.full((len(RATES), 2), 0.025)
    for _ in range(STEPS):
        active = (sizes * x).relu()
        x = x - torch.tensor(RATES)[:, None] * (active.square().sum(1, keepdim=True) - 1) * active * sizes
        x = await peer.mix(x) if mixes else x
    return (WEAK * x[:, 1]).relu().square()


def measure_weak_term(graph, strong):
    """Return the nodes' mean weak term for each learning rate. Without a graph, nodes train alone."""
    run = decentral.run_program(partial(descend, strong=strong, mixes=bool(graph)), graph or "ring", nodes=4)
    return torch.stack(run.results).mean(0)


def main():
    torch.set_default_dtype(torch.float64)
    print(f"{'weak term at lr':22}", *(f"{rate:7}" for rate in RATES))
    terms = {}
    for kind, strong in STRONG.items():
        for name, graph in {"alone": None, "ring": "ring", "all-reduce": "complete"}.items():
            terms[kind, name] = measure_weak_term(graph, strong)
            print(f"{kind:10}{name:12}", *(f"{term:7.1e}" for term in terms[kind, name]))
    (small, large), (_, unequal) = terms["equal", "ring"], terms["unequal", "ring"]
    print(f"Weak term: {small:.0e} at learning rate 0.02, {large:.2f} at 0.3, {unequal:.2f} with unequal nodes.")


if __name__ == "__main__":
    main()
