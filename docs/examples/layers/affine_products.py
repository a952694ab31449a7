"""Layers that multiply by adding bit patterns.

Paper: Kosson and Jaggi 2023, Multiplication-Free Transformer Training via Piecewise Affine Operations,
arXiv:2305.17190.

For |a| = 2^e (1 + m) let L(a) = e + m. The piecewise affine product is sign(ab) L^-1(L(a) + L(b)): the sum of the two
bit patterns of float32, minus that of 1. The backward pass uses the same product with the incoming gradient.

Covers: the products of linear layers; not those of the loss and the optimizer.
Our form: D-SGD on `one_peer_exponential`, whose weights of 1/2 are exact in this arithmetic, unlike 1/3.
Checked against: authors' code (epfml/piecewise-affine-multiplication).
Run: python affine_products.py
"""

import torch
from torch import nn

import decentral

ONE, SMALLEST = 0x3F800000, 0x00800000  # the bit patterns of 1 and of the smallest normal number


def multiply(a, b):
    """Return the piecewise affine product of float32 tensors, which must not overflow."""
    first, second = a.abs().view(torch.int32), b.abs().view(torch.int32)
    bits = (first - ONE) + second
    is_zero = (first < SMALLEST) | (second < SMALLEST) | (bits < SMALLEST)
    size = bits.masked_fill(is_zero, 0).view(torch.float32)
    return torch.where(a.signbit() ^ b.signbit(), -size, size)


def multiply_matrices(a, b):
    return multiply(a[:, :, None], b[None]).sum(1)


class AffineProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx, inputs, weight):
        ctx.save_for_backward(inputs, weight)
        return multiply_matrices(inputs, weight.T)

    @staticmethod
    def backward(ctx, gradients):
        inputs, weight = ctx.saved_tensors
        return multiply_matrices(gradients, weight), multiply_matrices(gradients.T, inputs)


class AffineLinear(nn.Linear):
    def forward(self, inputs):
        return AffineProduct.apply(inputs, self.weight) + self.bias


def build(affine: bool):
    layer = AffineLinear if affine else nn.Linear
    return nn.Sequential(nn.Flatten(), layer(64, 32), nn.ReLU(), layer(32, 10))


def main():
    experiment = {"nodes": 4, "rounds": 300, "data": "digits", "algorithm": "dsgd", "optimizer": {"lr": 0.3}}
    affine, exact = (
        decentral.simulate(experiment, topology="one_peer_exponential", model={"name": build, "affine": affine})
        for affine in (True, False)
    )
    accuracies = affine.curves["accuracy"][-1], exact.curves["accuracy"][-1]
    print("Accuracy on digits: {:.1%} with piecewise affine products, {:.1%} with exact ones.".format(*accuracies))


if __name__ == "__main__":
    main()
