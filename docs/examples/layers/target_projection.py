"""Layers that learn without backpropagation (tpSGD).

Paper: Lomnitz, Daniels, Zhang and Piacentino 2022, Learning with Local Gradients at the Edge, arXiv:2208.08503.

Hidden layer l minimizes |h_l - P_l y|^2, where y is the one-hot label and P_l is fixed and random. Its input is
detached. The last layer minimizes the task's loss.

Covers: linear layers; not convolutions or recurrent networks.
Our form: each layer is wrapped and trained separately, one after the other, so that only one layer is sent at a time.
All nodes use the same P_l.
Checked against: nothing yet; it follows a summary of the paper.
Run: torchrun --master-port 29500 --nproc-per-node 4 target_projection.py
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import decentral


def build():
    return nn.Sequential(nn.Sequential(nn.Linear(64, 64), nn.LeakyReLU()), nn.Linear(64, 10))


def fit(part, inputs, targets, loss, steps):
    """Train a part of the model with D-SGD, and replace it with its mean over all nodes."""
    part, optimizer = decentral.wrap(part, torch.optim.Adam(part.parameters(), lr=0.01), algorithm="dsgd")
    for batch in torch.randint(len(inputs), (steps, 32), generator=torch.Generator().manual_seed(decentral.rank())):
        optimizer.zero_grad()
        loss(part(inputs[batch]), targets[batch]).backward()
        optimizer.step()
    decentral.unwrap(part)


def fit_by_layer(model, inputs, labels, steps):
    common = torch.Generator().manual_seed(0)
    for layer in model[:-1]:
        projection = torch.randn(10, layer[0].out_features, generator=common)
        fit(layer, inputs, projection[labels], mse_loss, steps)
        inputs = layer(inputs).detach()
    fit(model[-1], inputs, labels, cross_entropy, steps)


def main():
    decentral.init()
    torch.manual_seed(0)
    inputs, labels = map(torch.tensor, load_digits(return_X_y=True))
    inputs, own, test = inputs.float() / 16, slice(decentral.rank(), 1400, decentral.size()), slice(1400, None)
    models = build(), build()
    fit_by_layer(models[0], inputs[own], labels[own], steps=400)
    fit(models[1], inputs[own], labels[own], cross_entropy, steps=400)
    local, whole = ((model(inputs[test]).argmax(1) == labels[test]).float().mean() for model in models)
    if decentral.rank() == 0:
        print(f"Accuracy on digits: {local:.1%} layer by layer, {whole:.1%} with backpropagation, for the same bytes.")
    decentral.shutdown()


if __name__ == "__main__":
    main()
