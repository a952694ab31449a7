"""What the strategies for Lightning's Trainer and for its Fabric have in common, in part with accelerate."""

import os
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from decentral.integrations.loop import api, job
from decentral.integrations.trainers.node_state import name_rank_suffix
from decentral.runtime.launch.nodes.counting import RanksPerNode
from decentral.runtime.launch.process_settings import use_environment


def join_job(strategy: Any, ranks_per_node: RanksPerNode | None) -> None:
    """Call `decentral.init` for a strategy that knows its rank."""
    # Without another launcher, Lightning starts the ranks itself, and leaves out these variables.
    local_size = os.environ.get("LOCAL_WORLD_SIZE", str(strategy.num_processes))
    variables = {"RANK": str(strategy.global_rank), "LOCAL_WORLD_SIZE": local_size}
    with use_environment(variables if "MASTER_ADDR" in os.environ else {}):
        job.ensure_init(ranks_per_node)


def refuse_surviving_gossip(model: nn.Module, framework: str) -> None:
    """Raise ConfigError if a job with `survive` has wrapped a model with another method than `tree-allreduce`."""
    if not all(wrapped.replica.has_one_model for wrapped in api.list_wrapped(model)):
        job.get_session().failures.rule_out_survival(
            f"found {framework} with `survive` and a method whose nodes have different models; use tree-allreduce, or "
            "decentral.wrap with a loop of `optimizer.steps`, or the Trainer of transformers"
        )


def name_node_file(checkpoint: object) -> str:
    """Return the path of this rank's own file beside the checkpoint at the path `checkpoint`."""
    return f"{checkpoint}.node{job.rank()}{name_rank_suffix()}"


def allow_unscaling(optimizer: Optimizer, precision: Any) -> None:
    """Let Lightning's plugin for mixed precision unscale and clip the gradients of a wrapped optimizer."""
    vars(optimizer)["_step_supports_amp_scaling"] = False
    if (scaler := getattr(precision, "scaler", None)) is not None:
        scaler.step = partial(_step_after_overflow_too, scaler)


def _step_after_overflow_too(scaler: Any, optimizer: Optimizer, **options: Any) -> Any:
    """Replace `GradScaler.step`, so that the optimizer's `step` is called even after an overflow.

    GradScaler would skip that call, and the neighbors would wait for this node's round.
    """
    vars(optimizer)["_step_supports_amp_scaling"] = True
    try:
        return type(scaler).step(scaler, optimizer, **options)
    finally:
        vars(optimizer)["_step_supports_amp_scaling"] = False
