"""Learning rate and momentum from the Hessian's spectrum.

Paper: Granziol, Zohren and Roberts 2022, Learning Rates as a Function of Batch Size, arXiv:2006.09092.

Lanczos iteration finds the Hessian's largest and smallest eigenvalues, L and mu, from Hessian-vector products. Polyak's
heavy ball then takes

    lr = (2 / (sqrt(L) + sqrt(mu)))^2        momentum = ((sqrt(L) - sqrt(mu)) / (sqrt(L) + sqrt(mu)))^2

Covers: both rules, on full batches of least squares. The scaling with the batch size is the key `batch_scaling`.
Our form: nodes agree on each Hessian-vector product, and on each gradient.
Checked against: nothing yet.
Run: python lanczos_rates.py
"""

import torch

import decentral

SIZE, SAMPLES, LANCZOS_STEPS, STEPS = 20, 50, 20, 150


def draw_loss():
    inputs = torch.randn(SAMPLES, SIZE) * torch.logspace(-1, 0, SIZE)
    targets = inputs.sum(1) + 0.1 * torch.randn(SAMPLES)
    return lambda x: (inputs @ x - targets).square().mean() / 2


async def find_extremes(peer, loss, x):
    """Return the smallest and the largest eigenvalue of the Hessian of the mean loss."""
    vector, basis, products = torch.randn(SIZE, generator=peer.generator("start", common=True)), [], []
    for _ in range(LANCZOS_STEPS):
        basis.append(vector / vector.norm())
        products.append(vector := await peer.agree(torch.autograd.functional.hvp(loss, x, basis[-1])[1]))
        Q = torch.stack(basis)
        for _ in range(2):  # once leaves rounding errors, which grow
            vector = vector - Q.T @ (Q @ vector)
        vector = await peer.agree(vector)  # and so would the differences between nodes
    return torch.linalg.eigvalsh(Q @ torch.stack(products).T)[[0, -1]]


def choose_rate_and_momentum(smallest, largest):
    low, high = smallest**0.5, largest**0.5
    return (2 / (high + low)) ** 2, ((high - low) / (high + low)) ** 2


async def compare(peer):
    """Return the learning rate, momentum and final gradient norm for the heavy ball, then for plain descent."""
    loss, results = draw_loss(), []
    extremes = await find_extremes(peer, loss, torch.zeros(SIZE))
    plain = [(share * 2 / extremes.sum(), 0.0) for share in (1, 0.97, 0.9)]
    for rate, momentum in (choose_rate_and_momentum(*extremes), *plain):
        x, velocity = torch.zeros(2, SIZE)
        for _ in range(STEPS):
            gradient = await peer.agree(torch.func.grad(loss)(x))
            velocity = momentum * velocity - rate * gradient
            x = x + velocity
        results.append((rate, momentum, gradient.norm()))
    return results


def main():
    torch.set_default_dtype(torch.float64)
    (rate, momentum, norm), *plain = decentral.run_program(compare, "ring", nodes=4).results[0]
    print(
        f"Learning rate {rate:.2f} and momentum {momentum:.2f} reach a gradient norm of {norm:.0e} "
        f"after {STEPS} steps; the best of three learning rates without momentum "
        f"reaches {min(last for *_, last in plain):.0e}."
    )


if __name__ == "__main__":
    main()
