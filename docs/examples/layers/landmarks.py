"""Attention that finds blocks by their landmarks.

Paper: Mohtashami and Jaggi 2023, Landmark Attention, arXiv:2305.16300.

A query takes one softmax over the tokens of its own block and the landmarks of earlier blocks, and one within each
earlier block. An earlier token's weight is its weight within its block times that of the block's landmark. Landmarks
contribute no value vector. Inference reads only the k blocks with the best landmarks.

Covers: the grouped softmax and retrieval, for one query; not positions or long texts. With one layer only, a landmark
cannot attend to its block first, so we use the mean of the block's embeddings.
Our form: D-SGD on a ring; each node's queries ask for different keys.
Checked against: authors' code (epfml/landmark-attention).
Run: python landmarks.py
"""

import torch
from torch import nn
from torch.nn.functional import cross_entropy, one_hot

import decentral
from decentral.data.dataset import Data

BLOCKS, LENGTH, VALUES, WIDTH, NODES = 4, 4, 8, 32, 4
KEYS = BLOCKS * LENGTH


def weigh_tokens(own, earlier, landmarks, k=None):
    """From scores `(b, m)`, `(b, blocks, length)` and `(b, blocks)`, return the weights of earlier and own tokens."""
    if k is not None:
        landmarks = landmarks.masked_fill(landmarks < landmarks.topk(k).values[:, -1:], -torch.inf)
    of_blocks, of_own = torch.cat([landmarks, own], 1).softmax(1).split([landmarks.shape[1], own.shape[1]], 1)
    return torch.cat([(of_blocks[..., None] * earlier.softmax(2)).flatten(1), of_own], 1)


class Lookup(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.read = nn.Linear(KEYS + VALUES, WIDTH), nn.Linear(WIDTH, VALUES)
        self.query, self.key, self.landmark, self.value = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))

    def forward(self, tokens, k=None):
        states = self.embed(tokens)
        query = self.query(states[:, -1:]) / WIDTH**0.5
        scores = (query * self.key(states)).sum(2)
        landmarks = (query * self.landmark(states[:, :-1].unflatten(1, (BLOCKS, LENGTH)).mean(2))).sum(2)
        weights = weigh_tokens(scores[:, -1:], scores[:, :-1].unflatten(1, (BLOCKS, LENGTH)), landmarks, k)
        return self.read((weights[..., None] * self.value(states)).sum(1))


def load(samples: int = 9000) -> Data:
    """Each token has a key and a value; the last has only a key, and asks for its value."""
    generator = torch.Generator().manual_seed(0)
    keys = torch.rand(samples, KEYS, generator=generator).argsort(1)
    values = torch.randint(VALUES, (samples, KEYS), generator=generator)
    asked = torch.randint(KEYS, (samples,), generator=generator)
    pairs = torch.cat([one_hot(keys, KEYS), one_hot(values, VALUES)], 2)
    tokens = torch.cat([pairs, one_hot(asked, KEYS + VALUES)[:, None]], 1).float()
    answers, train = values[keys == asked[:, None]], samples - 1000
    shards = tuple((asked[:train] % NODES == node).nonzero()[:, 0] for node in range(NODES))
    return Data(tokens[:train], answers[:train], tokens[train:], answers[train:], cross_entropy, VALUES, shards)


def main():
    experiment = {"nodes": NODES, "rounds": 500, "algorithm": "dsgd", "topology": "ring", "batch_size": 64}
    run = decentral.simulate(experiment, data=load, model=Lookup, optimizer={"name": "torch.optim.Adam", "lr": 0.01})
    model, data = run.model("average"), load()
    best, every = ((model(data.test_inputs, k).argmax(1) == data.test_targets).float().mean() for k in (1, BLOCKS))
    print(f"Keys are looked up with an accuracy of {best:.1%} from the best block alone, {every:.1%} from all four.")


if __name__ == "__main__":
    main()
