"""Optimistic online learning, which predicts that the last gradient repeats.

Paper: Chen, Zhang, Tu, Zhao and Zhang 2024, Optimistic Online Mirror Descent for Bridging Stochastic and Adversarial
Online Convex Optimization, arXiv:2302.04552.

Play x = proj(h - eta g_old), observe the gradient g at x, and set h <- proj(h - eta g). The learning rate eta is
proportional to 1 / sqrt(100 + V), where V sums |g - g_old|^2. So regret is bounded by noise and drift. Under drift it
falls below 0, because it is measured against a fixed point.

Covers: convex losses on the unit ball; not strong convexity or dynamic regret.
Our form: nodes mix h and V, and track the mean gradient. Without tracking regret grows linearly, because eta does not
decay.
Checked against: nothing yet.
Run: python optimistic.py
"""

from functools import partial

import torch
from matplotlib.figure import Figure

import decentral

SIZE, ROUNDS = 5, 2000
CASES = {"tracking": {}, "no tracking": {"tracks": False}, "noise": {"noise": 0.3}, "drift": {"drift": 0.03}}


def project(x):
    return x / x.norm(dim=-1, keepdim=True).clamp(min=1)


async def play(peer, rounds, tracks=True, noise=0.0, drift=0.0):
    """The node's loss is |x - c|^2 / 2; its center c has noise, and moves along the first axis."""
    center, h, last, variation = 0.5 * torch.randn(SIZE), torch.zeros(SIZE), torch.zeros(SIZE), torch.zeros(())
    for t in range(rounds):
        rate = 2 / (100 + variation).sqrt()
        x, c = project(h - rate * last), center + noise * torch.randn(SIZE)
        c[0] += 0.5 * torch.tensor(drift * t).sin()
        peer.record(x=x, c=c)
        gradient = await peer.track(x - c, "gradient") if tracks else x - c
        h, variation = await peer.mix((project(h - rate * gradient), variation + (gradient - last).square().sum()))
        last = gradient


def measure_regret(rounds, **options):
    """Return, for each round, the nodes' mean regret on the global loss, against the best fixed point so far."""
    run = decentral.run_program(partial(play, rounds=rounds, **options), "ring", nodes=4)
    x, c, t = run.stack("x"), run.stack("c").mean(0), torch.arange(1, rounds + 1)
    best = project(c.cumsum(0) / t[:, None])
    played = (x.square().sum(2) / 2 - (x * c).sum(2)).mean(0).cumsum(0)
    return played - (t * best.square().sum(1) / 2 - (best * c.cumsum(0)).sum(1))


def main():
    torch.set_default_dtype(torch.float64)
    regrets = {name: measure_regret(ROUNDS, **options) for name, options in CASES.items()}
    axes = Figure(figsize=(5, 3), layout="constrained").add_subplot(xlabel="round", ylabel="regret")
    for name, regret in regrets.items():
        axes.plot(regret, label=name)
    axes.legend(frameon=False)
    axes.figure.savefig("optimistic.png")
    with_it, without = (f"{regrets[name][499]:.2f} and {regrets[name][-1]:.2f}" for name in ("tracking", "no tracking"))
    print(f"Regret after 500 and 2,000 rounds: {with_it} with tracking, {without} without.")


if __name__ == "__main__":
    main()
