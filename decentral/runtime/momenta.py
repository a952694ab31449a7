"""Reads the momentum with which a method steps, so that a verdict can say if only one side has any."""

from torch.optim import Optimizer

from decentral.interface.algorithm import Algorithm


def read_momenta(algorithm: Algorithm, optimizer: Optimizer) -> tuple[float, float]:
    """Return the inner and the outer momentum of a method on an optimizer; Adam's first beta counts as momentum."""
    group = optimizer.param_groups[0]
    of_optimizer = group.get("momentum") or (group.get("betas") or [0.0])[0] or 0.0
    return algorithm.stepping_method.read_momenta(float(of_optimizer))
