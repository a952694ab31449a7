"""What the strategies for Lightning's Trainer and for its Fabric have in common."""

import os
from functools import partial
from typing import Any

from torch.optim import Optimizer

from decentral.integrations.loop import job
from decentral.integrations.trainers.node_state import name_rank_suffix
from decentral.runtime.launch.nodes.counting import RanksPerNode
from decentral.runtime.launch.process_settings import use_environment


def join_job(strategy: Any, ranks_per_node: RanksPerNode | None) -> None:
    """Call `decentral.init` for a strategy that knows its rank; raise ConfigError if the job has `survive`."""
    # Without another launcher, Lightning starts the ranks itself, and leaves out these variables.
    local_size = os.environ.get("LOCAL_WORLD_SIZE", str(strategy.num_processes))
    variables = {"RANK": str(strategy.global_rank), "LOCAL_WORLD_SIZE": local_size}
    with use_environment(variables if "MASTER_ADDR" in os.environ else {}):
        job.ensure_init(ranks_per_node)
    job.get_session().failures.rule_out_survival(
        "Lightning cannot be combined with `survive`: its loops and callbacks wait for every rank; use "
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
