"""Architecture search that samples paths and data by their gradients (PA&DA).

Paper: Lu et al. 2023, PA&DA: Jointly Sampling PAth and DAta for Consistent NAS, arXiv:2302.14772.

Each step trains one random path of a shared network. After each epoch, p = tau s / sum(s) + (1 - tau) uniform, with
tau = epoch / epochs. For an operation, s is the norm of its gradients. For a sample, s is |softmax - one-hot|. As in
the authors' code, the loss is not divided by p, so its gradient is biased.

Covers: both samplers. Nine paths are too few to show that the ranking improves.
Our form: D-SGD trains the weights. Nodes gossip the operations' scores once per epoch. The samples' scores stay local.
Checked against: authors' code (ShunLu91/PA-DA).
Run: torchrun --master-port 29500 --nproc-per-node 4 supernet.py
"""

from itertools import product

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy, one_hot

import decentral

OPERATIONS, LAYERS, EPOCHS = {"relu": nn.ReLU, "tanh": nn.Tanh, "sigmoid": nn.Sigmoid}, 2, 40


class Supernet(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(
            nn.ModuleList(nn.Sequential(nn.Linear(64, 64), activation()) for activation in OPERATIONS.values())
            for _ in range(LAYERS)
        )
        self.head = nn.Linear(64, 10)

    def forward(self, values, path):
        for layer, choice in zip(self.layers, path, strict=True):
            values = layer[choice](values)
        return self.head(values)


def score_samples(logits, labels):
    return (logits.detach().softmax(1) - one_hot(labels, logits.shape[1])).norm(dim=1)


def blend(scores, tau):
    """Return probabilities along the last dimension."""
    return tau * scores / scores.sum(-1, keepdim=True) + (1 - tau) / scores.shape[-1]


def train(inputs, labels):
    model, ring = Supernet(), decentral.neighbors("ring")
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.3), algorithm="dsgd")
    of_operations, of_samples = torch.ones(LAYERS, len(OPERATIONS)), torch.ones(len(inputs))
    for epoch in range(EPOCHS):
        p_operations, p_samples = (blend(scores, epoch / EPOCHS) for scores in (of_operations, of_samples))
        of_operations = torch.zeros_like(of_operations)
        for batch in torch.multinomial(p_samples, 12 * 32, replacement=True).view(12, 32):
            path = torch.multinomial(p_operations, 1)[:, 0].tolist()
            logits = model(inputs[batch], path)
            optimizer.zero_grad()
            cross_entropy(logits, labels[batch]).backward()
            of_samples[batch] = score_samples(logits, labels[batch])
            for layer, choice in enumerate(path):
                of_operations[layer, choice] += model.layers[layer][choice][0].weight.grad.norm()
            optimizer.step()
        of_operations = ring.mix(of_operations)
    return decentral.unwrap(model)


def main():
    decentral.init()
    torch.manual_seed(decentral.rank())
    inputs, labels = map(torch.tensor, load_digits(return_X_y=True))
    inputs, own, test = inputs.float() / 16, slice(decentral.rank(), 1400, decentral.size()), slice(1400, None)
    model, ranking = train(inputs[own], labels[own]), []
    for path in product(range(len(OPERATIONS)), repeat=LAYERS):
        accuracy = (model(inputs[test], path).argmax(1) == labels[test]).float().mean().item()
        ranking.append((accuracy, "-".join([*OPERATIONS][choice] for choice in path)))
    if decentral.rank() == 0:
        lines = [f"{name} {accuracy:.1%}" for accuracy, name in sorted(ranking, reverse=True)]
        print(*lines, f"Best of nine paths on digits: {lines[0]}; worst: {lines[-1]}.", sep="\n")
    decentral.shutdown()


if __name__ == "__main__":
    main()
