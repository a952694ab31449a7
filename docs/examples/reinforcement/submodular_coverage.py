"""Policy gradients for rewards with diminishing returns (SubPO).

Paper: Prajapat, Mutny, Zeilinger and Krause 2024, Submodular Reinforcement Learning, arXiv:2307.13372.

The return F is a function of the set of visited states; here it counts them. The gradient of each action's
log-probability is weighted by F(whole path) - F(path before the action), minus a baseline.

Covers: the estimator, with a table of logits by time and cell; not policies that see their history.
Our form: D-SGD on a ring; each node starts in a different corner of a grid.
Checked against: nothing yet. The weights in `main.py` of manish-pra/non-additive-RL differ, and give a different
gradient.
Run: torchrun --master-port 29500 --nproc-per-node 4 submodular_coverage.py
"""

import torch
from torch import nn
from torch.nn.functional import one_hot

import decentral

SIDE, MOVES, PATHS, STEPS = 5, 10, 32, 400


def move(cells, actions):
    """Go left, right, up or down, unless there is a wall."""
    rows = (cells // SIDE + torch.tensor([0, 0, -1, 1])[actions]).clamp(0, SIDE - 1)
    return rows * SIDE + (cells % SIDE + torch.tensor([-1, 1, 0, 0])[actions]).clamp(0, SIDE - 1)


def draw_paths(logits, start):
    """Return the cells `(paths, moves + 1)` and the actions `(paths, moves)`."""
    cells, actions = [torch.full((PATHS,), start)], []
    for table in logits.detach():
        actions.append(torch.multinomial(table[cells[-1]].softmax(1), 1)[:, 0])
        cells.append(move(cells[-1], actions[-1]))
    return torch.stack(cells, 1), torch.stack(actions, 1)


def count_visited(cells):
    """Return F of each prefix of each path."""
    return one_hot(cells).cummax(1).values.sum(2).to(torch.get_default_dtype())


def score_paths(logits, cells, actions, baseline=0.0):
    """Return, for each path, the function whose gradient is the estimator."""
    visited = count_visited(cells)
    log_probabilities = logits.log_softmax(2)[torch.arange(len(logits)), cells[:, :-1], actions]
    return (log_probabilities * (visited[:, -1:] - visited[:, :-1] - baseline)).sum(1)


def main():
    decentral.init()
    torch.manual_seed(decentral.rank())
    start = [0, SIDE - 1, SIDE * SIDE - 1, SIDE * (SIDE - 1)][decentral.rank() % 4]
    policy = nn.ParameterDict({"logits": torch.zeros(MOVES, SIDE * SIDE, 4)})
    optimizer = torch.optim.Adam(policy.parameters(), lr=0.1, maximize=True)
    policy, optimizer = decentral.wrap(policy, optimizer, algorithm="dsgd", topology="ring")
    baseline, returns = torch.zeros(MOVES), []
    for _ in range(STEPS):
        cells, actions = draw_paths(policy["logits"], start)
        optimizer.zero_grad()
        score_paths(policy["logits"], cells, actions, baseline).mean().backward()
        optimizer.step()
        visited = count_visited(cells).mean(0)
        baseline = visited[-1] - visited[:-1]  # of earlier paths, so it adds no bias
        returns.append(visited[-1])
    first, last = decentral.neighbors("ring").agree((returns[0], returns[-1]))
    if decentral.rank() == 0:
        print(f"A path visits {first:.1f} cells at first, and {last:.1f} after {STEPS} steps, of {MOVES + 1} at most.")
    decentral.shutdown()


if __name__ == "__main__":
    main()
