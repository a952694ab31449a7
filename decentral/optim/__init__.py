"""Optimizers for any PyTorch loop."""

from decentral.optim.adabelief import AdaBelief
from decentral.optim.adagrad_norm import AdaGradNorm
from decentral.optim.diffgrad import DiffGrad
from decentral.optim.frugal import FRUGAL
from decentral.optim.lookahead import Lookahead, MultilayerLookahead
from decentral.optim.mfac import MFAC
from decentral.optim.muon import Muon
from decentral.optim.rotational_adamw import RotationalAdamW
from decentral.optim.rotational_lion import RotationalLion
from decentral.optim.rotational_sgd import RotationalSGD

__all__ = [
    "FRUGAL",
    "MFAC",
    "AdaBelief",
    "AdaGradNorm",
    "DiffGrad",
    "Lookahead",
    "MultilayerLookahead",
    "Muon",
    "RotationalAdamW",
    "RotationalLion",
    "RotationalSGD",
]
