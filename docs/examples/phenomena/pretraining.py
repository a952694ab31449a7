"""Unlabeled samples save labels.

Paper: Ge, Tang, Fan and Jin 2024, On the Provable Advantage of Unsupervised Pretraining, arXiv:2303.01566.

Fit a latent model to many unlabeled samples by maximum likelihood, and then a small head to a few labeled ones. Only
the head needs labels. Here x = B z + noise and y = beta.z + noise, so the maximum-likelihood model spans the top
eigenvectors of E xx'.

Covers: the factor model; not mixtures or contrastive learning.
Our form: nodes agree on the covariance, and then on the normal equations of the head.
Checked against: nothing yet.
Run: python pretraining.py
"""

import torch

import decentral

INPUTS, FACTORS, UNLABELED, LABELED, NOISE = 50, 3, 500, 10, 0.3
RIDGES = [2.0**power for power in range(-2, 9)]


def draw_samples(B, beta, count):
    z = torch.randn(count, FACTORS)
    return z @ B.T + torch.randn(count, INPUTS), z @ beta + NOISE * torch.randn(count)


async def fit(unlabeled, x, y, average):
    """Return the linear predictors: with pretraining, by least squares, and by ridge regression with each penalty."""
    basis = torch.linalg.eigh(await average(unlabeled.T @ unlabeled / UNLABELED)).eigenvectors[:, -FACTORS:]
    basis = basis * basis.sum(0).sign()  # all nodes need the same signs
    features = x @ basis
    head = torch.linalg.solve(*await average((features.T @ features, features.T @ y)))
    gram, moments = await average((x.T @ x, x.T @ y))
    ridges = [torch.linalg.solve(gram + ridge * torch.eye(INPUTS), moments) for ridge in RIDGES]
    return torch.stack([basis @ head, torch.linalg.pinv(gram, rtol=1e-9, hermitian=True) @ moments, *ridges])


async def measure_risks(peer):
    """Return the excess risks with pretraining, by least squares and by tuned ridge, alone and with averaging."""

    async def keep(value):
        return value

    common = peer.generator("truth", common=True)
    B, beta = torch.randn(INPUTS, FACTORS, generator=common), torch.randn(FACTORS, generator=common)
    unlabeled, (x, y) = draw_samples(B, beta, UNLABELED)[0], draw_samples(B, beta, LABELED)
    covariance, risks = B @ B.T + torch.eye(INPUTS), {}
    for name, average in {"alone": keep, "agreed": peer.agree}.items():
        errors = await fit(unlabeled, x, y, average) - torch.linalg.solve(covariance, B @ beta)
        pretrained, plain, *ridges = await peer.agree((errors @ covariance * errors).sum(1))
        risks[name] = pretrained, plain, min(ridges)
    return risks


def main():
    torch.set_default_dtype(torch.float64)
    ring, complete = (decentral.run_program(measure_risks, graph, nodes=4).results[0] for graph in ("ring", "complete"))
    print(f"{'excess risk':12}pretrained  least squares  best ridge")
    for name, risks in {"alone": ring["alone"], "ring": ring["agreed"], "all-reduce": complete["agreed"]}.items():
        print(f"{name:12}{risks[0]:10.3f}{risks[1]:15.3f}{risks[2]:12.3f}")
    result = "Excess risk with 40 labels: {:.3f} after pretraining, {:.2f} by least squares, {:.3f} by tuned ridge."
    print(result.format(*ring["agreed"]))


if __name__ == "__main__":
    main()
