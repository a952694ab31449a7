"""Decentralized deep learning on PyTorch: nodes train their own models and communicate with neighbors on a graph.

The public names, and torch with them, are imported lazily on first use.
"""

from importlib import import_module
from os import environ

__version__ = "0.6.0"

_MODULES = {
    "decentral.experiment.api.experiments": ("simulate", "speedup", "train"),
    "decentral.experiment.api.graph": ("Graph",),
    "decentral.experiment.api.results": ("ComparisonResult", "RunResult"),
    "decentral.experiment.api.settings": ("load",),
    "decentral.experiment.api.sweeps": ("SweepResult", "sweep"),
    "decentral.errors": (
        "ConfigError",
        "DecentralError",
        "DivergedError",
        "LostNeighborError",
        "MissingEnvironmentError",
        "PreemptedError",
    ),
    "decentral.experiment.results.recorded_encoding": ("load_encoding",),
    "decentral.integrations.hsdp_hook": ("register_hsdp_hook",),
    "decentral.integrations.loop.data.sampler": ("EpochSampler",),
    "decentral.integrations.loop.neighbors": ("Neighbors",),
    "decentral.integrations.programs": ("neighbors", "run_program"),
    "decentral.integrations.tree_hook": ("TreeState", "tree_hook"),
    "decentral.runtime.programs.peer": ("ProgramPeer",),
    "decentral.runtime.programs.running": ("ProgramResult",),
    "decentral.interface": ("Algorithm", "Peer", "State"),
    "decentral.interface.guarantees": ("Guarantee",),
    "decentral.algorithms.mixers.mixer": ("MessageMixer",),
    "decentral.algorithms.updates.update_rule": ("UpdateRule",),
    "decentral.compression.compressor": ("Compressor",),
    "decentral.integrations.loop.job": ("init", "local_rank", "node_mesh", "rank", "should_save", "shutdown", "size"),
    "decentral.integrations.loop.api": (
        "agree_on_batch_size",
        "evaluate_averaged",
        "finish_steps",
        "load_state_dict",
        "log_metrics",
        "state_dict",
        "stats",
        "unwrap",
        "wrap",
    ),
}
"""The public names by module; `__init__.pyi` has the same for type checkers."""

__all__ = sorted(name for names in _MODULES.values() for name in names)


def __getattr__(name: str) -> object:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(import_module(module), name)
    if name in ("nn", "optim"):
        return import_module(f"decentral.{name}")
    raise AttributeError(f"module 'decentral' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


# Here, since a script may call torch's `init_process_group` before `decentral.init`. See `detection.py`.
if "DECENTRAL_RETURNS" in environ and "DECENTRAL_SUPERVISED_SCRIPT" in environ:
    import_module("decentral.runtime.launch.groups.default_group").prepare_return()
