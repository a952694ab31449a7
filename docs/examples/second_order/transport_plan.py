"""Optimal transport by Sinkhorn steps and then sparse Newton steps.

Paper: Tang et al. 2024, Accelerating Sinkhorn Algorithm with Sparse Newton Iterations, arXiv:2401.12253.

With P_ij = exp(a_i + b_j - eta C_ij), maximize r.a + c.b - sum(P). After 20 Sinkhorn steps take Newton steps with
backtracking. Their matrix is [[diag(P 1), S], [S', diag(P'1)]], where S has only the largest entries of P, plus a term
of rank one along (1, -1), which does not change P. The gradient is exact.

Covers: the two stages; the Newton system is solved densely.
Our form: each node holds some rows. It keeps 4 entries per row instead of using a global threshold, so that messages
have a fixed shape. Nodes gather these entries and the column sums, so that all make the same decisions.
Checked against: nothing yet; it follows a summary of the paper.
Run: python transport_plan.py
"""

from functools import partial

import torch

import decentral

SIZE, ETA, KEPT, TOLERANCE = 40, 100, 4, 1e-9


async def add_up(peer, tensor):
    return sum(await peer.gather(tensor))


async def take_newton_step(peer, P, rows, columns):
    """Return the changes of this node's a, and of b."""
    values, places = map(torch.cat, zip(*await peer.gather(tuple(P.topk(KEPT))), strict=True))
    S, sums = torch.zeros(SIZE, SIZE).scatter(1, places, values), torch.cat([rows, columns])
    matrix, flat = sums.diag(), torch.cat([torch.ones(SIZE), -torch.ones(SIZE)]) / SIZE
    matrix[:SIZE, SIZE:], matrix[SIZE:, :SIZE] = S, S.T
    step = torch.linalg.solve(matrix + flat.outer(flat), 1 / SIZE - sums)
    while True:
        of_a, of_b = step[:SIZE].chunk(peer.nodes)[peer.node], step[SIZE:]
        if step.sum() / SIZE >= await add_up(peer, (P * (of_a[:, None] + of_b).expm1()).sum()):
            return of_a, of_b
        step /= 2


async def solve(peer, sinkhorn_steps, most_steps=10_000):
    """Return the steps until the marginals are uniform, or `most_steps`, and this node's rows of the plan."""
    costs = torch.rand(SIZE, SIZE, generator=peer.generator("costs", common=True)).chunk(peer.nodes)[peer.node]
    a, b = torch.zeros(len(costs)), torch.zeros(SIZE)
    for step in range(most_steps + 1):
        if step <= sinkhorn_steps:
            a = -(SIZE * (b - ETA * costs).exp().sum(1)).log()
        P = (a[:, None] + b - ETA * costs).exp()
        rows, columns = zip(*await peer.gather((P.sum(1), P.sum(0))), strict=True)
        rows, columns = torch.cat(rows), sum(columns)
        if step == most_steps or (torch.cat([rows, columns]) - 1 / SIZE).abs().max() < TOLERANCE:
            break
        of_a, of_b = (
            (0, -(SIZE * columns).log()) if step < sinkhorn_steps else await take_newton_step(peer, P, rows, columns)
        )
        a, b = a + of_a, b + of_b
    return step, P


def main():
    torch.set_default_dtype(torch.float64)
    runs = (decentral.run_program(partial(solve, sinkhorn_steps=steps), "ring", nodes=4) for steps in (20, 10_000))
    newton, sinkhorn = (run.results[0][0] for run in runs)
    print(f"Marginals within 1e-9 take 20 Sinkhorn and {newton - 20} Newton steps, or {sinkhorn} Sinkhorn steps alone.")


if __name__ == "__main__":
    main()
