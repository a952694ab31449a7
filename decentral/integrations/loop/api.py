"""The public functions of `import decentral` for a model in the user's own loop.

Most of them find the wrapped model in the session (`session.py`), and pass the call on. The functions for the job as a
whole, such as `init` and `rank`, are in `job.py`.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from torch import nn
from torch.optim import Optimizer

from decentral.integrations.loop.arguments.settings import SectionSpec
from decentral.integrations.loop.job import (
    count_ranks,
    ensure_init,
    get_overrides,
    get_session,
    get_step_log,
    has_session,
    init,
    local_rank,
    rank,
    shutdown,
    size,
    survives,
)
from decentral.integrations.loop.measurement.reported_values import to_numbers
from decentral.integrations.loop.model.model_average import Buffers
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.session import read_optimizer
from decentral.integrations.loop.steps.batch_agreement import agree_between_steps
from decentral.integrations.loop.steps.joining import Joined
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.interface.algorithm import Algorithm
from decentral.runtime.events import log_event
from decentral.topology.node_labels import GraphOrTurns

if TYPE_CHECKING:
    from decentral.nn.weight_matching import WeightMatching

# The list includes names from `job.py`, which release 0.2 offered in this module.
__all__ = [
    "agree_on_batch_size",
    "count_ranks",
    "ensure_init",
    "evaluate_averaged",
    "finish_steps",
    "get_session",
    "init",
    "list_wrapped",
    "load_state_dict",
    "local_rank",
    "log_metrics",
    "rank",
    "shutdown",
    "size",
    "state_dict",
    "stats",
    "survives",
    "unwrap",
    "wrap",
]


def wrap(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    algorithm: SectionSpec | type[Algorithm] = "dsgd",
    topology: SectionSpec | GraphOrTurns = "ring",
    compression: str | None = None,
    buffers: Buffers = "local",
    synchronize: bool = True,
    seed: int = 0,
    samples: int | None = None,
    weight_matching: "WeightMatching | None" = None,
) -> tuple[nn.Module, GossipOptimizer]:
    """Make an ordinary training loop train by gossip; all ranks must call this function together.

    The returned model is the given one, with its trained parameters moved into one vector and their names unchanged.
    Each `step()` of the returned optimizer runs one round of the algorithm, whose local optimizer is the given one.

    A model that is wrapped already is unwrapped first, unless the new optimizer trains other parameters.

    The environment variables DECENTRAL_ALGORITHM, DECENTRAL_TOPOLOGY and DECENTRAL_LR replace what the script says.

    Args:
        model: complete, and on this rank's device.
        optimizer: over parameters of the model; nodes do not exchange frozen parameters and those not in the optimizer.
            Several in a list become one.
        algorithm: a name such as "dsgd", `module:Class`, a class that extends Algorithm, or a mapping with one of
            these as `name` and the algorithm's options; "ddp" or "tree-allreduce" for torch's DDP, "none" for no
            communication.
        topology: a name of the gallery, the path of a graph file, a networkx graph with any labels, a list of graphs
            that apply in turn, or a mapping with one of these as `name`, `weights` and the graph's options; "auto" for
            groups that fit the network.
        compression: of the messages, such as "bf16", for algorithms that support it; None for no compression.
        buffers: "local": each node keeps its running statistics; "average": `evaluate_averaged` averages them.
        synchronize: start every node with node 0's parameters and buffers; otherwise each keeps its own.
        seed: of the algorithm's random numbers.
        samples: this node's number of training samples, by which fedavg weights the models; on every rank or on none.
        weight_matching: with it dsgd, fedavg and `evaluate_averaged` put hidden units into one order before averages.

    Raises:
        ConfigError: `init` was not called, or arguments are invalid or differ by rank.
        LostNeighborError: a rank did not respond in time.

    Example:
        >>> decentral.init()
        >>> model, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "dsgd", "every": 4}, topology="ring")
        >>> for step in optimizer.steps(8):
        ...     optimizer.zero_grad()
        ...     model(inputs).square().mean().backward()
        ...     optimizer.step()
    """
    arguments: dict[str, Any] = {
        "algorithm": algorithm,
        "topology": topology,
        "compression": compression,
        "buffers": buffers,
        "synchronize": synchronize,
        "seed": seed,
        "samples": samples,
        "weight_matching": weight_matching,
    }
    session = get_session()
    overrides = get_overrides()
    change = overrides.describe(arguments) if session.world.speaks_for_job else ""
    if change:
        log_event(logging.WARNING, "overridden", change)
    optimizer = read_optimizer(optimizer)
    return session.wrap(model, optimizer, **overrides.apply(arguments, optimizer))


def unwrap(model: nn.Module, *, average: bool = True) -> nn.Module:
    """End the gossip of a model, and return it as an ordinary one; all ranks must call this function together.

    The model can then be changed, such as by unfreezing layers, and be wrapped again, also with the same optimizer.

    Args:
        average: give every node the average of all nodes' models; otherwise each keeps its own.

    Raises:
        ConfigError: the model is not wrapped.
        LostNeighborError: a rank failed or did not call this in time.

    Example:
        >>> model = decentral.unwrap(model)
        >>> model, optimizer = decentral.wrap(model, torch.optim.AdamW(model[-1].parameters()))
    """
    get_session().unwrap(model, average=average)
    return model


def list_wrapped(model: nn.Module) -> list[WrappedModel]:
    """Return the rounds of each wrapped optimizer of a model; none if it is not wrapped."""
    return get_session().find_all_wrapped(model) if has_session() and get_session().is_wrapped(model) else []


def evaluate_averaged(
    model: nn.Module, *, patience_s: float = 600.0, weight_matching: "WeightMatching | None" = None
) -> AbstractContextManager[nn.Module]:
    """Return a context in which a wrapped model is the average of all nodes' models; all ranks enter and exit together.

    Use it for evaluation and for the final model: training never averages over all nodes. Parameters are averaged, and
    with `buffers="average"` in `wrap` also floating-point buffers. With `survive` it covers the nodes that train
    together: `stats` tells their number, and a line says so if some are missing.

    Args:
        patience_s: extra time to wait at the end, compared with a step, for ranks that evaluate longer.
        weight_matching: puts hidden units into node 0's order first; on every rank or on none. By default `wrap`'s.

    Raises:
        ConfigError: the model is not wrapped.
        LostNeighborError: a rank failed or did not enter in time.

    Example:
        >>> with decentral.evaluate_averaged(model):
        ...     if decentral.should_save():
        ...         torch.save(model.state_dict(), "model.pt")
    """
    averaged = _use_averages(get_session().find_all_wrapped(model), patience_s, weight_matching)
    log = get_step_log()
    return averaged if log is None else log.pause(averaged)


@contextmanager
def _use_averages(
    wraps: Sequence[WrappedModel], patience_s: float, matching: "WeightMatching | None"
) -> Iterator[nn.Module]:
    """Enter `use_average` for each wrapped optimizer of one module, and yield the module."""
    with ExitStack() as stack:
        for wrapped in wraps:
            stack.enter_context(wrapped.use_average(patience_s, matching))
        yield wraps[0].model.module


def log_metrics(**values: Any) -> None:
    """Tell `decentral compare` numbers such as accuracy=0.9; on one rank, or on all if each has its own.

    If `decentral compare` did not start the script, this only checks that they are numbers.

    Raises:
        ConfigError: one is no number, or there is none.

    Example:
        >>> decentral.log_metrics(loss=model(inputs).square().mean().item())
    """
    numbers = to_numbers(values)
    if (log := get_step_log()) is not None:
        log.report(numbers)


def finish_steps(*models: nn.Module) -> Joined:
    """Let ranks that have more steps to take go on: call it after the last step, on every rank, and before evaluation.

    Until all ranks have called it, this one mixes its models with its neighbors' and takes no steps of its own. Then
    all have the same number of steps, and training can go on. `with decentral.finish_steps(model):` around the loop
    does the same.

    Args:
        models: the wrapped models, in the order in which the loop steps them.

    Raises:
        ConfigError: a model is not wrapped.
        LostNeighborError: a rank failed, or did not call this in time.

    Example:
        >>> with decentral.finish_steps(model):
        ...     for batch in inputs.chunk(2 + decentral.rank()):
        ...         model(batch).sum().backward()
        ...         optimizer.step()
    """
    return get_session().join(models)


def agree_on_batch_size(optimizer: Optimizer, size: int) -> int:
    """Return the largest `size` of this node and its neighbors; of all nodes if the method has no graph.

    Every rank calls it after the same steps, right after `optimizer.step()`.

    Raises:
        ConfigError: the optimizer is not wrapped, a round is under way, or the method's nodes cannot agree.
        LostNeighborError: a neighbor failed, or did not call this.

    Example:
        >>> decentral.agree_on_batch_size(optimizer, 64)
        64
    """
    return agree_between_steps(get_session().find_wrapped(optimizer), size)


def state_dict(optimizer: Optimizer) -> dict[str, Any]:
    """Return the algorithm's state that is neither in `model.state_dict()` nor in `optimizer.state_dict()`.

    To resume a run, every rank saves all three of its own. A rank may also call this function alone. With an
    asynchronous method it then waits a few seconds for the others once, and leaves out messages that are in flight.
    Only with `max_delay` or a hub must all ranks call it together, unless they have just completed `optimizer.steps`.

    Raises:
        ConfigError: the optimizer is not wrapped, or a round is under way: from a forward pass in training to `step()`.

    Example:
        >>> torch.save(decentral.state_dict(optimizer), f"algorithm-{decentral.rank()}.pt")
    """
    return get_session().find_wrapped(optimizer).state_dict()


def load_state_dict(optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    """Load what `state_dict` returned on this rank; every rank loads its own, at the same place of the script.

    Of a job with another number of nodes, or another plan, only the step is taken. A rank may have an older state, or
    none: it then gets the newest one from a neighbor, in the first loop of `optimizer.steps`.

    Raises:
        ConfigError: the state is of another rank, method or model, or a round is under way.

    Example:
        >>> saved = decentral.state_dict(optimizer)
        >>> decentral.load_state_dict(optimizer, saved)
    """
    get_session().find_wrapped(optimizer).load_state_dict(saved)


def stats(optimizer: Optimizer | nn.Module) -> dict[str, int | float]:
    """Return numbers about this node's run so far; any rank may call it at any time, and it waits for no other.

    The keys are the same for all methods:

    - `steps`, `bytes_sent`, `waited_s`: this node's completed steps, its bytes, and its seconds in communication.
    - `mean_staleness`, `max_staleness`: in steps, of what an asynchronous method has used; 0 for others.
    - `neighbors`, `living_neighbors`: how many the node has, and how many of them it has not lost.
    - `averaged_nodes`: how many nodes the latest `evaluate_averaged` covers; 0 before the first.
    - `neighbor_distance`: the Euclidean distance from its model to the weighted mean of its neighbors' models in its
      last exchange, as they were sent; of the public copies, if a method has them. For a model of more than 16,384
      numbers it is estimated from a sample. It is -1 before the first exchange, and where a node never sees its
      neighbors' models: at a hub, and with tokens, relay-sgd, power-gossip and alone.

    Token methods that end their rounds by notices add `notice_bytes`, which are not part of `bytes_sent`.
    Free-running streams add `pass_steps`, the recent steps of a pass over the model, and a 1 for what limits it:
    `limited_by_link`, `limited_by_latency` or `limited_by_processor`; for none if it is as short as the method allows.
    Those that fit themselves to their links also add `streams`, the node's number of them, and of its slowest one:
    `bits`, `offer_bits`, `fragment` (numbers in a message), `window` (messages), `pass_s` and `round_trip_s`.
    With `schedule: auto` or `pass_steps`, streams add what is in force: `pass_steps`, `delay`, `bits` and `warmup`.

    Args:
        optimizer: the optimizer that `wrap` returned, or the model.

    Raises:
        ConfigError: it is not wrapped.

    Example:
        >>> decentral.stats(optimizer)["steps"]
        0
    """
    return get_session().find_wrapped(optimizer).read_statistics()
