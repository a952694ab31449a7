"""Weight matching aligns the singular vectors of large singular values.

Paper: Ito, Yamada and Kumagai 2024, Analysis of Linear Mode Connectivity via Weight Matching, arXiv:2402.04051.

With u_i, v_i and u'_j, v'_j the singular vectors of a layer in two models, their alignment is the sum over layers and
over i, j <= k of (u_i.u'_j)(v_i.v'_j), divided by the number of vectors. Equal models have an alignment of 1.

Covers: the alignment and the accuracy of the averaged model, before and after matching; not the straight-through
search.
Our form: nodes train alone from different initializations, and each matches its neighbors' models to its own.
Checked against: nothing yet.
Run: python singular_vectors.py
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy

import decentral
from decentral.nn import WeightMatching


def build(width=256):
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10))


def measure_alignment(first, second, k=None):
    """Return the alignment of two state dicts, over the k largest singular values of each matrix."""
    total = vectors = 0
    for name in (name for name in first if first[name].ndim == 2):
        (u, _, v), (other_u, _, other_v) = (torch.linalg.svd(each[name], False) for each in (first, second))
        total += ((u[:, :k].T @ other_u[:, :k]) * (v[:k] @ other_v[:k].T)).sum()
        vectors += len(v[:k])
    return total / vectors


async def compare_with_neighbors(peer):
    inputs, labels = map(torch.tensor, load_digits(return_X_y=True))
    inputs, model = inputs.float() / 16, build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for batch in torch.randint(1400, (600, 32)):
        optimizer.zero_grad()
        cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()
    own, matching = dict(model.state_dict()), WeightMatching(model, inputs[:4])
    for theirs in (await peer.exchange(own)).values():
        for name, other in {"before": theirs, "after": matching.permute(theirs, matching.match(theirs, own))}.items():
            mean = {key: (own[key] + other[key]) / 2 for key in own}
            accuracy = (functional_call(model, mean, inputs[1400:]).argmax(1) == labels[1400:]).float().mean()
            alignments = measure_alignment(own, other, 10), measure_alignment(own, other)
            peer.record(**{name: torch.stack([*alignments, accuracy])})


def main():
    run = decentral.run_program(compare_with_neighbors, "ring", nodes=4)
    large, every, accuracy = torch.stack([run.stack(name).mean((0, 1)) for name in ("before", "after")], 1)
    print(
        f"Matching raises the alignment of the top ten singular vectors from {large[0]:.2f} to {large[1]:.2f}, "
        f"that of all vectors from {every[0]:.2f} to {every[1]:.2f}, "
        f"and the averaged model's accuracy from {accuracy[0]:.0%} to {accuracy[1]:.0%}."
    )


if __name__ == "__main__":
    main()
