"""Above a critical temperature, the weights grow with the noise of SGD.

Paper: Sclocchi, Geiger and Wyart 2023, Dissecting the Effects of SGD Noise in Distinct Regimes of Deep Learning,
arXiv:2301.13703.

Train until the hinge loss max(0, margin - y w.x) is zero, at the temperature T = learning rate / batch size. Below a
critical T the margin decides the final |w|. Above it, |w| grows as a power of T; a perceptron has the exponent 1.

Covers: the perceptron's dependence on T; not that on the number of samples, nor deep networks.
Our form: D-SGD with single samples, until the mean of the nodes' weights fits all samples.
Checked against: nothing yet.
Run: python noise_regimes.py
"""

from functools import partial

import torch

import decentral

SIZE, SAMPLES, MARGIN, RATES = 32, 32, 0.001, (0.004, 0.016, 1, 4, 16)


async def descend(peer, steps, mixes):
    """Train one perceptron for each learning rate; return the samples, times their labels."""
    inputs = torch.randn(SAMPLES, SIZE) / SIZE**0.5
    signed, w, rates = inputs * inputs[:, :1].sign(), torch.zeros(len(RATES), SIZE), torch.tensor(RATES)[:, None]
    for samples in signed[torch.randint(SAMPLES, (steps, len(RATES)))]:
        w = w + rates * ((w * samples).sum(1, keepdim=True) < MARGIN) * samples
        w = await peer.mix(w) if mixes else w
        peer.record(w=w)
    return signed


def measure_norms(graph, steps=4000):
    """Return |w| when it first fits the data, or NaN, for each learning rate. Without a graph, nodes train alone."""
    run = decentral.run_program(partial(descend, steps=steps, mixes=bool(graph)), graph or "ring", nodes=4)
    w = run.stack("w").mean(0)
    fits, first = (w @ torch.cat(run.results).T >= MARGIN).all(2).max(0)
    return w[first, range(len(RATES))].norm(dim=1).where(fits, torch.nan)


def main():
    torch.set_default_dtype(torch.float64)
    print(f"{'|w| / lr; lr =':14}", *(f"{rate:6}" for rate in RATES))
    ratios = {}
    for name, graph in {"alone": None, "ring": "ring", "all-reduce": "complete"}.items():
        ratios[name] = measure_norms(graph) / torch.tensor(RATES)
        print(f"{name:14}", *("no fit" if ratio.isnan() else f"{ratio:6.1f}" for ratio in ratios[name]))
    print(
        "On a ring, the weights' norm is {2:.1f}, {3:.1f} and {4:.1f} times the learning rate "
        "at learning rates 1, 4 and 16, but {0:.0f} times at 0.004.".format(*ratios["ring"])
    )


if __name__ == "__main__":
    main()
