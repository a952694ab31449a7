"""The public functions of `import decentral` for a model in the user's own loop.

Most of them find the wrapped model in the session (`session.py`), and pass the call on. The functions for the job as a
whole, such as `init` and `rank`, are in `job.py`.
"""

import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, cast

from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.settings import PartSpec, SectionSpec
from decentral.integrations.loop.job import (
    get_overrides,
    get_session,
    get_step_log,
    has_session,
)
from decentral.integrations.loop.measurement.reported_values import to_numbers
from decentral.integrations.loop.model.model_average import Buffers
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.session import read_optimizer
from decentral.integrations.loop.steps.batch_agreement import agree_between_steps
from decentral.integrations.loop.steps.joining import Joined
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.integrations.mistakes import entry_point
from decentral.interface.algorithm import Algorithm
from decentral.runtime.events import log_event
from decentral.topology.node_labels import GraphOrTurns

if TYPE_CHECKING:
    from decentral.integrations.tree_hook import TreeState
    from decentral.nn.weight_matching import WeightMatching


@entry_point('give the options of a method in a mapping, as in algorithm={"name": "dsgd", "every": 4}')
def wrap(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    algorithm: SectionSpec | type[Algorithm] = "dsgd",
    topology: SectionSpec | GraphOrTurns = "ring",
    compression: PartSpec | None = None,
    buffers: Buffers = "auto",
    synchronize: bool = True,
    seed: int = 0,
    samples: int | None = None,
    weight_matching: "WeightMatching | None" = None,
) -> tuple[nn.Module, GossipOptimizer]:
    """Wrap a model and its optimizer for decentralized training, in place of `DistributedDataParallel`.

    All ranks must call it, after `init`. The training loop stays as it is: each `step()` of the returned optimizer
    communicates with other nodes, and uses `optimizer` for the local update.

    The model is modified in place: its trained parameters become views of one flat vector, and keep their names. A
    model that is already wrapped is unwrapped first, unless the new optimizer trains different parameters.

    The environment variables `DECENTRAL_ALGORITHM`, `DECENTRAL_TOPOLOGY` and `DECENTRAL_LR` override the script's
    algorithm, topology and learning rate.

    Args:
        model: the model to train. It must have all its layers, and be on this rank's device.
        optimizer: an optimizer over parameters of the model, or a list of optimizers, which are combined into one.
            Nodes do not exchange parameters that are frozen or not in the optimizer.
        algorithm: the training method: a name such as `"dsgd"` or `"streaming"`, a `"module:Class"` string, a subclass
            of `Algorithm`, or a mapping with one of these under `name` and the method's options. `"ddp"` and
            `"tree-allreduce"` run on torch's DDP, and `"none"` does not communicate.
        topology: the communication graph: the name of a built-in graph, the path of a graph file, a NetworkX graph with
            any node labels, a list of graphs that are used in turn, or a mapping with one of these under `name`,
            `weights` and the graph's options. `"auto"` chooses groups of nodes that fit the network.
        compression: how messages are compressed, if the algorithm supports it: a name such as `"bf16"`, your own
            function or class, or a mapping with either as `name`. `None` means no compression.
        buffers: with `"auto"`, the averaged model has the mean of running statistics such as BatchNorm's, and all other
            buffers come from node 0. With `"local"`, each node keeps its own. With `"average"`, each node trains with
            its own, and the averaged model has the mean of all floating-point buffers.
        synchronize: whether all nodes start from node 0's parameters and buffers, instead of their own.
        seed: the seed of the algorithm's random number generators.
        samples: the number of training samples on this node, by which `fedavg` weights the models. Pass it on every
            rank or on none.
        weight_matching: a `decentral.nn.WeightMatching`, with which `dsgd`, `fedavg` and `evaluate_averaged` align the
            models' hidden units before they average.

    Returns:
        The same model object, and a `GossipOptimizer` to use in place of `optimizer`.

    Raises:
        ConfigError: if `init` was not called, or if the arguments are invalid or differ between ranks.
        LostNeighborError: if a rank does not respond in time.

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
    """Stop the decentralized training of a model, and return it as an ordinary module.

    All ranks must call it. It frees the links, threads and memory of `wrap`. You can then change the model, for example
    by unfreezing layers, and wrap it again.

    Args:
        model: a model that `wrap` returned.
        average: whether every node gets the average of all nodes' models, instead of keeping its own.

    Raises:
        ConfigError: if the model is not wrapped.
        LostNeighborError: if a rank fails, or does not make the call in time.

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
    """Return a context manager in which a wrapped model holds the average of all nodes' models.

    Use it to evaluate and to save, since the nodes' models differ. All ranks must enter and exit it together. On exit,
    each node gets its own model back.

    For buffers, see `wrap`. With `survive`, the average covers the nodes that are training together.

    Args:
        model: a model that `wrap` returned.
        patience_s: how many seconds to wait on exit for ranks that evaluate longer, in addition to a step's timeout.
        weight_matching: a `decentral.nn.WeightMatching` that aligns each model's hidden units with node 0's before the
            average. Pass it on every rank or on none. Default: the one passed to `wrap`.

    Raises:
        ConfigError: if the model is not wrapped.
        LostNeighborError: if a rank fails, or does not enter the context in time.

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
    """Report metrics, such as `accuracy=0.9`, to `decentral compare`.

    Call it on one rank, or on all if each has its own values. Outside `decentral compare`, it only validates its
    arguments.

    Args:
        values: the metrics by name. Each is a number, or a tensor or array with one element.

    Raises:
        ConfigError: if no metric is given, or if a value is not a number.

    Example:
        >>> decentral.log_metrics(loss=model(inputs).square().mean().item())
    """
    numbers = to_numbers(values)
    if (log := get_step_log()) is not None:
        log.report(numbers)


def finish_steps(*models: nn.Module) -> Joined:
    """Keep communicating until all ranks have finished their steps, like DDP's `join()` for uneven inputs.

    Call it on every rank after the last step, or use it as a context around the loop. Until all ranks have called it,
    this rank keeps averaging without optimizer steps. Afterwards all have the same step count, and training can
    continue.

    Args:
        models: the wrapped models, in the order in which the loop steps them.

    Raises:
        ConfigError: if a model is not wrapped.
        LostNeighborError: if a rank fails, or does not make the call in time.

    Example:
        >>> with decentral.finish_steps(model):
        ...     for batch in inputs.chunk(2 + decentral.rank()):
        ...         model(batch).sum().backward()
        ...         optimizer.step()
    """
    return get_session().join(models)


def agree_on_batch_size(optimizer: Optimizer, size: int) -> int:
    """Return the largest batch size that this node or one of its neighbors proposes.

    If the method has no graph, the maximum is over all nodes. Every rank must call this function after the same steps,
    right after `optimizer.step()`.

    Args:
        optimizer: the optimizer that `wrap` returned.
        size: the batch size that this node proposes.

    Raises:
        ConfigError: if the optimizer is not wrapped, a round is in progress, or the method does not support the call.
        LostNeighborError: if a neighbor fails, or does not make the call.

    Example:
        >>> decentral.agree_on_batch_size(optimizer, 64)
        64
    """
    return agree_between_steps(get_session().find_wrapped(optimizer), size)


def state_dict(optimizer: Optimizer) -> dict[str, Any]:
    """Return this rank's algorithm state, which is in neither `model.state_dict()` nor `optimizer.state_dict()`.

    The state differs between ranks. To be able to resume, save all three state dicts on every rank.

    Call it after `step()` and before the next forward pass in training mode. A rank may call it alone; with an
    asynchronous method, it then waits once for a few seconds, and the state omits messages in flight. With `max_delay`
    or a parameter server, all ranks must call it together, unless they have just completed `optimizer.steps`.

    Args:
        optimizer: the optimizer that `wrap` returned.

    Raises:
        ConfigError: if the optimizer is not wrapped, or if a round is in progress. A round lasts from a forward pass in
            training mode until `step()`.

    Example:
        >>> torch.save(decentral.state_dict(optimizer), f"algorithm-{decentral.rank()}.pt")
    """
    return get_session().find_wrapped(optimizer).state_dict()


def load_state_dict(optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    """Load the algorithm state that `state_dict` returned on this rank.

    Every rank loads its own state, at the same point in the script. If the state comes from a job with a different
    number of nodes or a different plan of streams, only the step count is restored. A rank with an older state, or with
    none, fetches the newest state from a neighbor in the first loop of `optimizer.steps`.

    Args:
        optimizer: the optimizer that `wrap` returned.
        saved: the result of `decentral.state_dict`.

    Raises:
        ConfigError: if the state belongs to a different rank, method or model, or if a round is in progress.

    Example:
        >>> saved = decentral.state_dict(optimizer)
        >>> decentral.load_state_dict(optimizer, saved)
    """
    get_session().find_wrapped(optimizer).load_state_dict(saved)


def stats(optimizer: "Optimizer | nn.Module | TreeState") -> dict[str, int | float]:
    """Return a dict of this node's training and communication statistics.

    The call is local and does not block. All methods report these keys:

    - `steps`: the steps that this node has completed.
    - `bytes_sent`: the bytes that it has sent.
    - `waited_s`: the seconds that it has spent in communication.
    - `mean_staleness`, `max_staleness`: the staleness, in steps, of the models or gradients that an asynchronous method
      has used; 0 for other methods.
    - `neighbors`, `living_neighbors`: the number of its neighbors, and of those that have not been evicted.
    - `averaged_nodes`: the number of nodes in the latest `evaluate_averaged`; 0 before the first.
    - `neighbor_distance`: the Euclidean distance from this node's model to the weighted mean of its neighbors' models,
      as they were sent in the last exchange. Methods with public copies measure it between those copies. For a model of
      more than 16,384 elements, it is estimated from a sample. It is -1 before the first exchange, and with a parameter
      server, token methods, `relay-sgd`, `power-gossip` and `alone`.

    Some methods add keys:

    - Token methods that send position messages add their size as `notice_bytes`, which is not part of `bytes_sent`.
    - Asynchronous `streaming` adds `pass_steps`, the recent sync interval in steps, and `limited_by_link`,
      `limited_by_latency` and `limited_by_processor`. Of these three, the bottleneck has the value 1, unless the
      interval is as short as the method allows.
    - Streams that adapt to their links also add `streams`, the node's number of streams, and these values of its
      slowest stream: `bits`, `offer_bits` (bits per element sent to a fragment's owner), `fragment` (elements per
      message), `window` (messages in flight), `pass_s` (seconds per sync) and `round_trip_s`.
    - `streaming` with `schedule: auto` or `pass_steps` adds its current sync schedule: `pass_steps`, `delay`, `bits`
      and `warmup`.
    - `tree-allreduce` adds its current `bits`. From its sixth step on, it also has `ratio`, the measured communication
      ratio, and `speedup`, the estimated speed-up over plain DDP to the same loss.

    A `TreeState` has the three keys of `tree-allreduce`, and this rank's `steps`, `bytes_sent` and `waited_s`. It needs
    no `decentral.init`. If DDP has not called the hook yet, the result has only zeros, and a warning is logged.

    Args:
        optimizer: the optimizer or the model that `wrap` returned, or the `TreeState` of `tree_hook`.

    Raises:
        ConfigError: if the argument is not wrapped.

    Example:
        >>> decentral.stats(optimizer)["steps"]
        0
    """
    hook = sys.modules.get("decentral.integrations.tree_hook")  # which a script with `wrap` need not load
    if hook is not None and isinstance(optimizer, hook.TreeState):
        return cast("TreeState", optimizer)._read_statistics()
    is_ddp = hook is not None and isinstance(optimizer, nn.parallel.DistributedDataParallel)
    if is_ddp and not (has_session() and get_session().is_wrapped(cast("nn.Module", optimizer))):
        raise ConfigError("found a DistributedDataParallel; required: the TreeState that its hook was registered with")
    return get_session().find_wrapped(optimizer).read_statistics()
