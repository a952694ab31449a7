"""One simulated run of a recipe of `launch.benchmarks.recipes`, under one method.

At one seed, all methods start from the same model and see the same batches. Two shortcuts save most of the time:

- The exact all-reduce and PowerSGD are linear in the gradients, so one node computes on the batches of all.
- Nodes that average gradients all take the same step, so one optimizer takes it, and the other nodes copy the result.
"""

from contextlib import nullcontext
from dataclasses import dataclass, fields, replace
from math import inf
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from decentral.algorithms.compressed.low_rank_factors import split_layout
from decentral.compression.trees.bit_choice import count_message_bytes
from decentral.compression.trees.matrix import Matrix
from decentral.config import Experiment
from decentral.data.dataset import Data
from decentral.data.minibatches import Minibatches
from decentral.errors import DivergedError
from decentral.experiment.api.settings import load
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import find_clipping_factor
from decentral.experiment.tasks.scoring import score
from decentral.experiment.tasks.task import Task, load_experiment_data
from decentral.interface.optimizer import FlatOptimizer, TorchOptimizerFactory
from decentral.interface.peer import Layout
from launch.benchmarks.line_speeds.runs import read_choice
from launch.benchmarks.recipe_tasks import Recipe, Settings

LAB_HOSTS = 4
_LOADED_DATA: dict[str, Data] = {}


def _read_fields(instance: Any) -> dict[str, Any]:
    return {member.name: getattr(instance, member.name) for member in fields(instance)}


@dataclass
class PooledBatches:
    """The minibatches of several nodes, concatenated."""

    parts: list[Minibatches]
    taken: int = 0

    def integer_seed(self, purpose: str) -> int:
        return self.parts[0].integer_seed(purpose)

    def next(self) -> tuple[Tensor, Tensor]:
        self.taken += 1
        inputs, targets = zip(*(part.next() for part in self.parts), strict=True)
        assert len({*map(len, inputs)}) == 1, "the mean over unequal batches is not the mean of their means"
        return torch.cat(inputs), torch.cat(targets)


@dataclass(frozen=True, eq=False, kw_only=True)
class PooledTask(Task):
    """The task of one node whose minibatches are those of all nodes of another task."""

    distributed: Task

    def build_batches(self, node: int) -> Minibatches:
        return PooledBatches([*map(self.distributed.build_batches, range(len(self.distributed.shards)))])


@dataclass
class SharedStep:
    """The latest step of the nodes' common optimizer."""

    max_grad_norm: float | None
    count: int = 0
    gradient: Tensor | None = None  # (d,) before clipping
    optimizer: FlatOptimizer | None = None


@dataclass(kw_only=True)
class SharedOptimizer(FlatOptimizer):
    """The optimizer of a node that gets the same mean gradient as all others, which it clips as a DDP script does."""

    shared: SharedStep
    count: int = 0

    def begin_round(self, round: int) -> None:
        FlatOptimizer.begin_round(self.shared.optimizer or self, round)

    def step(self, gradient: Tensor, *, alike: bool = False) -> None:
        shared = self.shared
        self.count += 1
        shared.optimizer = shared.optimizer or self
        if self.count > shared.count:
            shared.count = self.count
            shared.gradient = gradient.clone()
            limit = shared.max_grad_norm
            factor = 1 if limit is None else find_clipping_factor(torch.linalg.vector_norm(gradient), limit)
            FlatOptimizer.step(shared.optimizer, gradient * factor)
        elif not torch.equal(gradient, shared.gradient):
            assert not gradient.isfinite().all(), "the nodes got different gradients"
        if shared.optimizer is not self:
            self.x.copy_(shared.optimizer.x)


@dataclass(frozen=True, kw_only=True)
class SharedOptimizerFactory(TorchOptimizerFactory):
    """Creates a `SharedOptimizer` for each node."""

    shared: SharedStep

    def bind(self, x: Tensor, layout: Layout) -> FlatOptimizer:
        return SharedOptimizer(**_read_fields(super().bind(x, layout)), shared=self.shared)


class Float32Products(TorchDispatchMode):
    """Multiplies bf16 matrices in float32 and rounds the result, as a GPU does.

    torch's own product takes up to 80 times as long on a CPU without instructions for bf16.
    """

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_product = operator in (torch.ops.aten.mm.default, torch.ops.aten.addmm.default)
        if is_product and args[0].dtype == torch.bfloat16:
            return operator(*(matrix.float() for matrix in args), **kwargs or {}).bfloat16()
        return operator(*args, **kwargs or {})


def _load_data(experiment: Experiment) -> Data:
    """Return the experiment's data, which are loaded once: no recipe's data depend on the seed."""
    key = repr(experiment.data)
    if key not in _LOADED_DATA:
        _LOADED_DATA[key] = load_experiment_data(experiment, seed=0)
    return _LOADED_DATA[key]


def prepare_recipe(recipe: Recipe, settings: Settings) -> PreparedRun:
    experiment = load(settings).experiment
    prepared = prepare_main_method(experiment, data=_load_data(experiment))
    if recipe.is_bf16:
        prepared.task.initial_model.bfloat16()
    return prepared


def _share_optimizer(prepared: PreparedRun) -> PreparedRun:
    """Return the run with one optimizer for all nodes, and with clipping of the mean gradient only."""
    method_clips = prepared.algorithm.sums_along_trees
    shared = SharedStep(None if method_clips else prepared.task.max_grad_norm)
    local = SharedOptimizerFactory(**_read_fields(prepared.algorithm.local), shared=shared)
    task = replace(prepared.task, max_grad_norm=None)
    return replace(prepared, algorithm=replace(prepared.algorithm, local=local), task=task)


def _prepare_linear_method(recipe: Recipe, settings: Settings) -> PreparedRun:
    """Prepare a method that is linear in the gradients, on one node with the minibatches of all if that is the same."""
    distributed = prepare_recipe(recipe, settings)
    # Each node draws its own dropout masks, and rounds its own gradient to bf16.
    if recipe.has_dropout or recipe.is_bf16:
        return distributed
    experiment = distributed.experiment
    task = distributed.task
    model = task.initial_model
    if recipe.has_batch_norm:
        parted = settings | {"model": {"name": settings["model"], "parts": recipe.nodes}}
        model = prepare_recipe(recipe, parted).task.initial_model
    one_node = {"shards": (torch.cat(task.shards),), "batch_sizes": (recipe.batch,), "initial_model": model}
    pooled = PooledTask(**_read_fields(task) | one_node, distributed=task)
    return replace(distributed, experiment=experiment.model_copy(update={"nodes": 1}), task=pooled)


def _average_models(modules: list[nn.Module]) -> nn.Module:
    """Return the first module, with the mean of all modules' weights and running statistics."""
    for first, *others in zip(*(module.state_dict().values() for module in modules), strict=True):
        if first.is_floating_point() and not all(torch.equal(first, other) for other in others):
            first.copy_(sum(others, first) / len(modules))
    return modules[0]


def _train(prepared: PreparedRun, rows: list[Evaluation] | None = None) -> float:
    """Return the last test loss of the nodes' mean model, and append the run's evaluations to `rows`."""
    data = prepared.task.data
    # The run scores each node's model, which on all test samples could take as long as the training.
    few_tests = replace(data, test_inputs=data.test_inputs[:2], test_targets=data.test_targets[:2])
    rows = [] if rows is None else rows
    try:
        with Float32Products() if prepared.task.dtype == torch.bfloat16 else nullcontext():
            modules = simulate(replace(prepared, task=replace(prepared.task, data=few_tests)), rows.append)
    except DivergedError:
        return inf
    return score(_average_models([*modules.values()]).float().cpu(), data, pass_size=prepared.task.pass_size).loss


def choose_rank(layout: Layout, bits: float = 4) -> int:
    """Return the rank at which PowerSGD with 16-bit factors is nearest to the trees' bytes in so many bits."""

    def count_bytes(rank: int) -> int:
        matrices, whole = split_layout(layout, rank, sends_both=True)
        factors = sum(matrix.rank * (matrix.rows + matrix.columns) for matrix in matrices)
        return 2 * (factors + sum(tensor.rows * tensor.columns for tensor in whole))

    tree_bytes = count_message_bytes([Matrix.of_shape(block.shape) for block in layout], bits)
    return min(range(1, 257), key=lambda rank: abs(count_bytes(rank) - tree_bytes))


def train_ddp(recipe: Recipe, settings: Settings) -> Settings:
    """Return the `loss` of the exact all-reduce, which stands for DDP in the simulator."""
    return {"loss": _train(_share_optimizer(_prepare_linear_method(recipe, settings | {"algorithm": "allreduce"})))}


def train_powersgd(
    recipe: Recipe, settings: Settings, rank: int | None = None, every: int = 1, bits: float = 4
) -> Settings:
    """Return the `loss` of PowerSGD and its `rank`, which by default gives the trees' bytes in `bits`."""
    method = {"name": "powersgd", "compression": "bf16", "every": every}
    prepared = _prepare_linear_method(recipe, settings | {"algorithm": method})
    rank = rank or choose_rank(prepared.task.layout, bits)
    prepared = replace(prepared, algorithm=replace(prepared.algorithm, rank=rank))
    return {"loss": _train(_share_optimizer(prepared)), "rank": rank}


def train_trees(recipe: Recipe, settings: Settings, bits: float) -> Settings:
    """Return the `loss` of `tree-allreduce` on the recipe's graph."""
    method = {"algorithm": {"name": "tree-allreduce", "bits": bits}}
    return {"loss": _train(_share_optimizer(prepare_recipe(recipe, settings | method)))}


def _build_clock(recipe: Recipe, settings: Settings, ratio: float) -> Settings:
    """Return a clock with steps of a second, and uplinks at a communication ratio."""
    model_bits = 32 * prepare_recipe(recipe, settings | {"algorithm": "allreduce"}).task.parameter_count
    return {"gradient_s": 1, "latency_s": 0, "rate_bit_s": None, "rates": [model_bits / ratio] * settings["nodes"]}


def train_asynchronously(recipe: Recipe, settings: Settings, ratio: float, method: Settings) -> Settings:
    """Return the `loss` of a method without waits, on as many nodes as the lab has hosts, in the time of the steps."""
    settings = settings | {"nodes": LAB_HOSTS, "batch_size": recipe.batch // LAB_HOSTS}
    method = method | {"optimizer": settings["optimizer"] | method.get("optimizer", {})}
    length = dict.fromkeys(["duration_s", "evaluate_every_s"], settings["rounds"])
    clock = _build_clock(recipe, settings, ratio)
    return {"loss": _train(prepare_recipe(recipe, settings | method | length | {"clock": clock}))}


def train_streaming(
    recipe: Recipe,
    settings: Settings,
    transfer_steps: float,
    schedule: Settings | str = "auto",
    outer_momentum: str | None = "auto",
) -> Settings:
    """Return the `loss` of `streaming`, and the fixed `schedule` that repeats its run.

    Args:
        transfer_steps: the steps that a node's bandwidth takes to send the model in float32.
    """
    method = {
        "algorithm": {"name": "streaming", "outer_momentum": outer_momentum, "schedule": schedule},
        "topology": "auto" if recipe.topology == "complete" else recipe.topology,
        "clock": _build_clock(recipe, settings, transfer_steps),
    }
    rows: list[Evaluation] = []
    loss = _train(prepare_recipe(recipe, settings | method), rows)
    if schedule != "auto":
        return {"loss": loss, "schedule": schedule}
    return {"loss": loss, "schedule": read_choice(rows[-1]) if loss < inf else None}
