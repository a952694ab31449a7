"""Many steps for one derivative of the loss.

Paper: Lavington, Vaswani, Babanezhad, Schmidt and Le Roux 2023, Target-based Surrogates, arXiv:2302.02607.

At the outputs z0 of a minibatch, take each sample's derivative q of the loss l once. Then take m steps on the mean of
l(z0) + q.(z - z0) + |z - z0|^2 / (2 eta), where z are the current outputs.

Covers: the surrogate, with a fixed learning rate instead of the authors' line search.
Our form: D-SGD with `every: m`, so that nodes also communicate only once per m steps.
Checked against: authors' code (WilderLavington/Target-Based-Surrogates-For-Stochastic-Optimization), which scales the
terms differently.
Run: torchrun --master-port 29500 --nproc-per-node 4 surrogates.py
"""

from functools import partial

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy

import decentral


def build_surrogate(outputs, labels, eta=2.0):
    """Return the surrogate of cross-entropy at these outputs, as a function of later outputs."""
    start = outputs.detach().requires_grad_()
    loss = cross_entropy(start, labels, reduction="sum")
    (slopes,) = torch.autograd.grad(loss, start)
    start, loss = start.detach(), loss.detach()
    return lambda z: (loss + (slopes * (z - start)).sum() + (z - start).square().sum() / (2 * eta)) / len(labels)


def keep_loss(_outputs, labels):
    return partial(cross_entropy, target=labels)


def train(inputs, labels, m, build_loss=build_surrogate, minibatches=50):
    torch.manual_seed(decentral.rank())
    model = nn.Linear(64, 10)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    model, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "dsgd", "every": m})
    for batch in torch.randint(len(inputs), (minibatches, 32)):
        for step in range(m):
            outputs = model(inputs[batch])
            if step == 0:
                loss = build_loss(outputs, labels[batch])
            optimizer.zero_grad()
            loss(outputs).backward()
            optimizer.step()
    return decentral.unwrap(model)


def main():
    decentral.init()
    inputs, labels = map(torch.tensor, load_digits(return_X_y=True))
    inputs, own, test = inputs.float() / 16, slice(decentral.rank(), 1400, decentral.size()), slice(1400, None)
    models = [train(inputs[own], labels[own], m) for m in (1, 5, 20)]
    losses = [cross_entropy(model(inputs[test]), labels[test]) for model in models]
    plain = train(inputs[own], labels[own], 1, keep_loss)
    if decentral.rank() == 0:
        print(f"With m = 1 the weights differ from those of D-SGD by {(plain.weight - models[0].weight).norm():.0e}.")
        print("Test loss after 50 derivatives and messages: {:.2f}, {:.2f}, {:.2f} for m = 1, 5, 20.".format(*losses))
    decentral.shutdown()


if __name__ == "__main__":
    main()
