"""Decentralized deep learning on PyTorch: nodes train their own models and communicate with neighbors on a graph.

The names here are imported, and torch with them, when they are first used.
"""

from importlib import import_module

__version__ = "0.1.0"

_MODULES = {
    "decentral.api.experiments": ("compare", "simulate", "train"),
    "decentral.api.graph": ("Graph",),
    "decentral.api.results": ("ComparisonResult", "RunResult"),
    "decentral.api.settings": ("load",),
    "decentral.errors": (
        "ConfigError",
        "DecentralError",
        "DivergedError",
        "LostNeighborError",
        "MissingEnvironmentError",
        "PreemptedError",
    ),
    "decentral.experiment.recorded_encoding": ("load_encoding",),
    "decentral.interface": ("Algorithm", "Peer", "State"),
    "decentral.wrapping.api": (
        "agree_on_batch_size",
        "evaluate_averaged",
        "init",
        "join",
        "load_state_dict",
        "local_rank",
        "rank",
        "report",
        "shutdown",
        "size",
        "state_dict",
        "wrap",
    ),
}
"""The public names by module; `__init__.pyi` has the same for type checkers."""

__all__ = sorted(name for names in _MODULES.values() for name in names)


def __getattr__(name: str) -> object:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(import_module(module), name)
    raise AttributeError(f"module 'decentral' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
