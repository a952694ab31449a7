"""A two-layer ReLU network from a convex program, by ADMM.

Paper: Bai, Gautam and Sojoudi 2022, Efficient Global Optimization of Two-layer ReLU Networks, arXiv:2201.01965.

Draw masks D_p = [X a_p >= 0]. F has the blocks +D_p X and -D_p X, and G is block-diagonal with (2 D_p - I) X for each.
Minimize |F u - y|^2 / 2 + beta sum_b |u_b| subject to G u >= 0:

    u <- (I + F'F / rho + G'G)^-1 (F'y / rho + v - lam + G'(s - nu))
    v <- u + lam, with each block's norm shrunk by beta / rho        lam += u - v
    s <- max(G u + nu, 0)                                            nu += G u - s

Each block of v is a hidden unit, with the output weight +1 or -1.

Covers: sampled masks and the squared loss; not adversarial training.
Our form: the rows of X, s and nu stay at their nodes. Nodes agree on sums over rows: a matrix once, and a vector per
step.
Checked against: authors' code (Bai-YT/Convex-NN-Training) for the program and the network; nothing yet for ADMM.
Run: python convex_relu.py
"""

import torch

import decentral

POINTS, MASKS, BETA, RHO, STEPS = 10, 8, 0.1, 0.1, 500


def predict(v, inputs):
    """Return the outputs of the ReLU network."""
    units = (inputs @ v.T).relu()
    return units[:, :MASKS].sum(1) - units[:, MASKS:].sum(1)


async def fit(peer, steps=STEPS):
    """Return, at this node's XOR points, the outputs of the network, those of the program, and the targets."""
    X = torch.cat([torch.randn(POINTS, 2), torch.ones(POINTS, 1)], 1)
    y = (X[:, 0] * X[:, 1]).sign()
    masks = X @ torch.randn(3, MASKS, generator=peer.generator("masks", common=True)) >= 0
    F = torch.cat([sign * mask[:, None] * X for sign in (1, -1) for mask in masks.T], 1)
    G = torch.block_diag(*[(2 * mask[:, None] - 1) * X for mask in masks.T] * 2)
    inverse = torch.linalg.inv(torch.eye(F.shape[1]) + peer.nodes * await peer.agree(F.T @ F / RHO + G.T @ G))
    (v, lam), (s, nu) = torch.zeros(2, F.shape[1]), torch.zeros(2, len(G))
    for _ in range(steps):
        u = inverse @ (v - lam + peer.nodes * await peer.agree(F.T @ y / RHO + G.T @ (s - nu)))
        blocks = (u + lam).view(-1, 3)
        v = (blocks * (1 - BETA / RHO / blocks.norm(dim=1, keepdim=True)).relu()).flatten()
        s = (G @ u + nu).relu()
        lam, nu = lam + u - v, nu + G @ u - s
    return torch.stack([predict(v.view(-1, 3), X), F @ v, y])


def main():
    torch.set_default_dtype(torch.float64)
    network, program, targets = torch.cat(decentral.run_program(fit, "ring", nodes=4).results, 1)
    right, gap = (network.sign() == targets).sum(), (network - program).abs().max()
    print(f"The network gets {right} of {len(targets)} XOR points right, and matches the program within {gap:.3f}.")


if __name__ == "__main__":
    main()
