"""Optimizers for any PyTorch loop. Each is imported on first use."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from decentral.optim.adabelief import AdaBelief as AdaBelief
    from decentral.optim.adagrad_norm import AdaGradNorm as AdaGradNorm
    from decentral.optim.diffgrad import DiffGrad as DiffGrad
    from decentral.optim.frugal import FRUGAL as FRUGAL
    from decentral.optim.lookahead import Lookahead as Lookahead
    from decentral.optim.lookahead import MultilayerLookahead as MultilayerLookahead
    from decentral.optim.mfac import MFAC as MFAC
    from decentral.optim.muon import Muon as Muon
    from decentral.optim.rotational_adamw import RotationalAdamW as RotationalAdamW
    from decentral.optim.rotational_lion import RotationalLion as RotationalLion
    from decentral.optim.rotational_sgd import RotationalSGD as RotationalSGD

_MODULES = {
    "AdaBelief": "adabelief",
    "AdaGradNorm": "adagrad_norm",
    "DiffGrad": "diffgrad",
    "FRUGAL": "frugal",
    "Lookahead": "lookahead",
    "MultilayerLookahead": "lookahead",
    "MFAC": "mfac",
    "Muon": "muon",
    "RotationalAdamW": "rotational_adamw",
    "RotationalLion": "rotational_lion",
    "RotationalSGD": "rotational_sgd",
}
__all__ = list(_MODULES)


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULES})
