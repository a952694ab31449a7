"""Writes the trained models of a run into its folder. Reports read that folder without torch, so this stands apart."""

from pathlib import Path

from torch import nn

from decentral.experiment.results.run_folder import AVERAGED_MODEL_FILE, locate_model
from decentral.runtime.averaged_model import StateDict, keep_state_dict
from decentral.runtime.tensor_files import write_tensors


def save_model(folder: Path, node: int, module: nn.Module, unevaluated_round: int | None = None) -> None:
    """Write a node's final model as safetensors, with every parameter and buffer under its own name.

    Args:
        unevaluated_round: the model's round, if the run's last evaluation is yet to come.
    """
    path = locate_model(folder, node)
    path.parent.mkdir(parents=True, exist_ok=True)
    round = {} if unevaluated_round is None else {"round": str(unevaluated_round)}
    write_tensors(path, keep_state_dict(module), {"format": "pt"} | round)


def save_averaged_model(folder: Path, model: StateDict) -> None:
    """Write the averaged model that was evaluated last."""
    write_tensors(folder / AVERAGED_MODEL_FILE, model, {"format": "pt"})
