"""Backward pass from a sample of the rows (WTA-CRS).

Paper: Liu et al. 2023, Winner-Take-All Column Row Sampling, arXiv:2305.15265.

A weight's gradient is sum_j g_j h_j' over the rows j of a minibatch. With p_j proportional to |h_j| |g_j|, a layer
stores k rows: the c most probable ones, whose total probability is P, and k - c draws from the others, weighted by
(1 - P) / ((k - c) p_j). c minimizes (1 - P) / (k - c). The forward pass does not know |g_j| yet, and uses its last
value for that sample.

Covers: the estimator, in linear layers; not the memory savings in transformers.
Our form: D-SGD on a ring; each node has its own k and its own stored norms.
Checked against: authors' code (zirui-ray-liu/WTACRS).
Run: torchrun --master-port 29500 --nproc-per-node 4 sampled_backward.py
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy, linear

import decentral

BATCH, STEPS, LEAST_NORM = 32, 400, 1e-4


def split_rows(p, k):
    """Return the rows that are always kept, and the probabilities with which the others are drawn."""
    largest, rows = p.topk(k)
    mass_before = largest.cumsum(0) - largest
    kept = rows[: ((1 - mass_before) / torch.arange(k, 0, -1)).argmin()]
    others = p.index_fill(0, kept, 0)
    return kept, others / others.sum()


def weigh_rows(kept, drawn, chances):
    """Return the stored rows and their weights."""
    return torch.cat([kept, drawn]), torch.cat([torch.ones(len(kept)), 1 / (len(drawn) * chances[drawn])])


class SampledProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx, inputs, weight, bias, k, norms, samples):
        scores = (inputs.norm(dim=1) * norms[samples]).clamp(min=LEAST_NORM**2)
        kept, chances = split_rows(scores / scores.sum(), k)
        rows, weights = weigh_rows(kept, torch.multinomial(chances, k - len(kept), replacement=True), chances)
        ctx.save_for_backward(weights[:, None] * inputs[rows], rows, weight)
        ctx.norms, ctx.samples = norms, samples
        return linear(inputs, weight, bias)

    @staticmethod
    def backward(ctx, gradients):
        stored, rows, weight = ctx.saved_tensors
        ctx.norms[ctx.samples] = gradients.norm(dim=1).clamp(min=LEAST_NORM)
        return gradients @ weight, gradients[rows].T @ stored, gradients.sum(0), None, None, None


def train(inputs, labels, k):
    """Train a model that stores k rows of each minibatch, or all rows if k is None."""
    torch.manual_seed(decentral.rank())
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.3), algorithm="dsgd")
    norms = {layer: torch.full((len(inputs),), 1 / BATCH) for layer in (model[0], model[2])}
    for _ in range(STEPS):
        samples = torch.randperm(len(inputs))[:BATCH]
        values = inputs[samples]
        for layer in model:
            if k and layer in norms:
                values = SampledProduct.apply(values, layer.weight, layer.bias, k, norms[layer], samples)
            else:
                values = layer(values)
        optimizer.zero_grad()
        cross_entropy(values, labels[samples]).backward()
        optimizer.step()
    return decentral.unwrap(model)  # now the mean of all nodes' models


def main():
    decentral.init()
    inputs, labels = map(torch.tensor, load_digits(return_X_y=True))
    inputs, own, test = inputs.float() / 16, slice(decentral.rank(), 1400, decentral.size()), slice(1400, None)
    models = [train(inputs[own], labels[own], k) for k in (8 + decentral.rank() % 4, None)]
    sampled, exact = ((model(inputs[test]).argmax(1) == labels[test]).float().mean() for model in models)
    if decentral.rank() == 0:
        print(f"Accuracy on digits: {sampled:.1%} with 30% of the rows, {exact:.1%} with all.")
    decentral.shutdown()


if __name__ == "__main__":
    main()
