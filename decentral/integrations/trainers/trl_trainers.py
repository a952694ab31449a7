"""Refuses those of trl's trainers whose steps need the other ranks, which the wrapped Trainer does not reach."""

from typing import Any

from decentral.errors import ConfigError

_GATHERS_REWARDS = "gathers the rewards of all ranks in every step"
_GATHERS_COMPLETIONS = "gathers the completions of all ranks in every step"
_SCATTERS_SAMPLES = "sends the samples of rank 0 to all ranks in every step"

REFUSED_TRAINERS = {
    "GRPOTrainer": _GATHERS_REWARDS,
    "RLOOTrainer": _GATHERS_REWARDS,
    "SDPOTrainer": _GATHERS_REWARDS,
    "GOLDTrainer": _GATHERS_COMPLETIONS,
    "IWOPDTrainer": _GATHERS_COMPLETIONS,
    "AsyncGRPOTrainer": _SCATTERS_SAMPLES,
    "AsyncDistillationTrainer": _SCATTERS_SAMPLES,
    "DistillationTrainer": "scales its loss by the tokens of all ranks in every step",
    "PPOTrainer": "has a training loop of its own for all ranks",
}
"""The reason for each class of trl, by name, since the classes move between its modules."""


def check_independent_steps(trainer: Any) -> None:
    """Raise ConfigError if a trainer is or extends one of trl's that works across ranks, or generates with vLLM."""
    for kind in type(trainer).__mro__:
        if kind.__module__.startswith("trl.") and kind.__name__ in REFUSED_TRAINERS:
            name = type(trainer).__name__
            origin = "" if name == kind.__name__ else f", as {kind.__name__} does"
            raise ConfigError(
                f"found {name}, which {REFUSED_TRAINERS[kind.__name__]}{origin}; gossip needs ranks that step "
                "independently, as with trl's SFTTrainer or DPOTrainer, so remove `wrap_trainer` and train with DDP"
            )
    if getattr(trainer.args, "use_vllm", False):
        raise ConfigError("found use_vllm=True, with which trl generates for all ranks together; omit it")
