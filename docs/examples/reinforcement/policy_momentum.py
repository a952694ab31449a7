"""Normalized policy gradients whose momentum follows the parameters (N-PG-IGT and HARPG).

Paper: Fatkhullin, Barakat, Kireeva and He 2023, Stochastic Policy Gradient Methods, arXiv:2302.01734.

With D = x - x_old and g the sampled policy gradient, x moves by gamma d / |d|, where gamma is of order 1 / t:

    IGT:    d <- (1 - eta) d + eta g(x + D (1 - eta) / eta)        eta = (2 / (t + 2))^0.8
    HARPG:  d <- (1 - eta) (d + B D) + eta g(x)                    eta = 2 / (t + 2)

B D estimates the Hessian times D, on separate trajectories, at a uniformly random point between x_old and x.

Covers: IGT and the normalized HARPG, with 16 trajectories per step instead of one.
Our form: nodes have different goals, normalize the tracked mean of d, and mix x. D includes the change from gossip.
Checked against: nothing yet; IGT follows a summary of the paper.
Run: python policy_momentum.py
"""

from functools import partial

import torch
from torch.autograd.functional import jacobian, vhp

import decentral

PATHS, MOVES, NOISE, STEPS = 16, 10, 0.5, 300


def run_policy(x, goal, paths):
    """Steer points by a Gaussian linear policy `x: (3, 2)`; return each trajectory's reward and log-probability."""
    points, rewards, log_probabilities = torch.zeros(paths, 2), 0, 0
    for _ in range(MOVES):
        mean = points @ x[:2] + x[2]
        actions = mean.detach() + NOISE * torch.randn(paths, 2)
        log_probabilities = log_probabilities - ((actions - mean) / NOISE).square().sum(1) / 2
        points = points + 0.2 * actions
        rewards = rewards - (points - goal).square().sum(1) / MOVES
    return rewards, log_probabilities


def sample_objective(x, goal):
    """Return a surrogate of the mean reward. The likelihood ratio is 1, but second derivatives need it."""
    rewards, log_probabilities = run_policy(x, goal, PATHS)
    advantages = (rewards - rewards.mean()) * PATHS / (PATHS - 1)
    return ((log_probabilities - log_probabilities.detach()).exp() * advantages).mean()


def update_igt(objective, d, x, D, t):
    eta = (2 / (t + 2)) ** 0.8
    return (1 - eta) * d + eta * jacobian(objective, x + D * (1 - eta) / eta)


def update_harpg(objective, d, x, D, t):
    eta = 2 / (t + 2)
    return (1 - eta) * (d + vhp(objective, x - torch.rand(()) * D, D)[1]) + eta * jacobian(objective, x)


async def train(peer, update):
    """Return the mean reward of all nodes before and after training."""
    goal, (x, d, D) = torch.tensor([2.0, -1.0]) + 0.3 * torch.randn(2), torch.zeros(3, 3, 2)
    first = run_policy(x, goal, 1000)[0].mean()
    for t in range(STEPS):
        d = update(partial(sample_objective, goal=goal), d, x, D, t)
        direction = await peer.track(d, "d")
        D = await peer.mix(x + 4 / (t + 10) * direction / direction.norm()) - x
        x = x + D
    return await peer.agree((first, run_policy(x, goal, 1000)[0].mean()))


def main():
    torch.set_default_dtype(torch.float64)
    runs = (decentral.run_program(partial(train, update=rule), "ring", nodes=4) for rule in (update_igt, update_harpg))
    (first, igt), (_, harpg) = (run.results[0] for run in runs)
    print(f"In {STEPS} steps the mean reward rises from {first:.2f} to {igt:.2f} with IGT, and {harpg:.2f} with HARPG.")


if __name__ == "__main__":
    main()
