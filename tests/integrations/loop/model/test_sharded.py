"""Models that are divided over the two ranks of a node: two such nodes learn what two undivided ones do."""

import subprocess
import sys
import time
from collections.abc import Callable
from copy import deepcopy
from itertools import pairwise

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import mse_loss

import decentral
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.integrations.loop.job import get_session
from decentral.runtime.multirank.share import NormOverParts
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.sharded_model import check_shards
from decentral.runtime.shards import count_parts
from tests.algorithms.laws.methods import build_settings

NODES = PARTS = 2
STEPS = 5
NAMES = [name for name in METHODS if name != "ddp"]  # which has no class
RATE = {"lr": 0.1, "momentum": 0.9}
ORDERS = ("adapt-then-combine", "combine-then-adapt", "adapt-while-communicate")
MORE: dict[str, object] = {
    "qg-dadam": {"name": "qg-dadam", "variant": "paper"},
    # The extra steps alone make the models equal, as D-SGD does with this W.
    "control": {"name": "consensus-control", "of": {"name": "dsgd", "every": 1000}, "target": 1e-7},
}
DIVISIONS = [(order, "shards") for order in (*ORDERS, *MORE)]
DIVISIONS += [(ORDERS[2], how) for how in ("copies", "tensors", "replicas")]


def build_model() -> nn.Sequential:
    """Sizes of which two ranks cannot halve all."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))


def compute_loss(model: nn.Module, rank: int, step: int) -> Tensor:
    generator = torch.Generator().manual_seed(100 * step + rank)
    inputs, targets = torch.randn(8, 5, generator=generator), torch.randn(8, 3, generator=generator)
    return mse_loss(model(inputs), targets)


def train_adam_undivided() -> list[Tensor]:
    """QG-DAdam by its equations, without momentum and weight decay; W has four equal entries."""
    models = [build_model() for _ in range(NODES)]
    first, second = ([torch.zeros(8 * 5 + 8 + 3 * 8 + 3) for _ in models] for _ in "mv")
    for t in range(1, STEPS + 1):
        before, sent = [nn.utils.parameters_to_vector(model.parameters()).detach() for model in models], []
        for node, model in enumerate(models):
            losses = [compute_loss(model, node * PARTS + part, t - 1) for part in range(PARTS)]
            gradients = torch.autograd.grad(sum(losses) / PARTS, list(model.parameters()))  # type: ignore[arg-type]
            g = nn.utils.parameters_to_vector(gradients)
            m, v = 0.9 * first[node] + 0.1 * g, 0.999 * second[node] + 0.001 * g**2
            sent.append(before[node] - 0.1 / (1 - 0.9**t) * m / ((v / (1 - 0.999**t)).sqrt() + 1e-8))
        for node, model in enumerate(models):
            nn.utils.vector_to_parameters(sum(sent) / NODES, model.parameters())  # type: ignore[arg-type]
            change = before[node] - sum(sent) / NODES
            change /= change.norm() + 1e-8
            first[node], second[node] = 0.9 * first[node] + 0.1 * change, 0.999 * second[node] + 0.001 * change**2
    return [nn.utils.parameters_to_vector(model.parameters()).detach() for model in models]


def train_undivided(order: str, parts: int = PARTS) -> list[Tensor]:
    """Both nodes in one process, each with the mean loss of its `parts`; W has four equal entries."""
    if order == "qg-dadam":
        return train_adam_undivided()
    models = [build_model() for _ in range(NODES)]
    optimizers = [torch.optim.SGD(model.parameters(), **RATE) for model in models]

    def mix(of: list[nn.Sequential]) -> list[Tensor]:
        return [sum(ps, torch.zeros(())) / NODES for ps in zip(*(m.parameters() for m in of), strict=True)]

    for step in range(STEPS):
        before = deepcopy(models)
        if order == "combine-then-adapt":
            load(models, mix(models))
        for node, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            losses = [compute_loss(model, node * parts + part, step) for part in range(parts)]
            optimizer.zero_grad()
            (sum(losses) / parts).backward()  # type: ignore[union-attr]
            optimizer.step()
        if order in ("adapt-then-combine", "control"):
            load(models, mix(models))
        if order == "adapt-while-communicate":
            mean = mix(before)
            for model, old in zip(models, before, strict=True):
                load([model], [p - q + m for p, q, m in zip(model.parameters(), old.parameters(), mean, strict=True)])
    return [nn.utils.parameters_to_vector(model.parameters()).detach() for model in models]


@torch.no_grad()
def load(models: list[nn.Sequential], values: list[Tensor]) -> None:
    for model in models:
        for parameter, value in zip(model.parameters(), values, strict=True):
            parameter.copy_(value)


def divide(model: nn.Sequential, how: str) -> nn.Module:
    """Divide a model over the ranks of a node."""
    if how == "copies":  # HSDP: shards, of which each node has copies
        mesh = init_device_mesh("cpu", (NODES, PARTS, 1), mesh_dim_names=("node", "copy", "part"))["copy", "part"]
    elif how == "replicas":  # the mesh of a script for HSDP, whose replicas are the nodes
        mesh = init_device_mesh("cpu", (NODES, PARTS), mesh_dim_names=("node", "part"))
    else:
        mesh = init_device_mesh("cpu", (NODES, PARTS), mesh_dim_names=("node", "part"))["part"]
    if how == "tensors":
        return parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    for layer in (model[0], model[2], model):
        fully_shard(layer, mesh=mesh)
    return model


def check_norm(model: nn.Module) -> None:
    """The norm over all parts of the parameters is that of the whole."""
    flat = FlatModel(model, torch.optim.SGD(model.parameters()))
    copies = [PARTS // count_parts(parameter) for parameter in flat.parameters]
    norm = NormOverParts(flat.layout, copies, get_session().world.ranks, flat.x.device)(flat.x, dtype=torch.float64)
    whole = torch.cat([p.detach().reshape(-1) for p in build_model().parameters()]).double().norm()
    torch.testing.assert_close(norm, whole, rtol=1e-12, atol=0)


def gather_parameters(model: nn.Module) -> Tensor:
    return torch.cat([parameter.full_tensor().detach().reshape(-1) for parameter in model.parameters()])  # type: ignore[attr-defined]


def train_divided(order: str, how: str) -> Tensor:
    """What each of four ranks does, as a user writes it."""
    model = divide(build_model(), how)
    check_norm(model)
    algorithm = MORE.get(order, {"name": "dsgd", "order": order})
    rate = {"lr": 0.1} if order == "qg-dadam" else RATE
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), **rate), algorithm=algorithm)
    for step in range(STEPS):
        # Ranks that each compute a part of all layers have the samples in common.
        samples = decentral.rank() if how == "tensors" else dist.get_rank()
        compute_loss(model, samples, step).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        if step == 2:
            with decentral.evaluate_averaged(model), torch.no_grad():
                compute_loss(model, 0, step)
    found = gather_parameters(model)
    decentral.unwrap(model)
    return found


def stream_shards() -> None:
    """Nodes that begin apart, and only take steps of length 0, meet at their mean."""
    model = build_model()
    mean = nn.utils.parameters_to_vector(model.parameters()).detach() + 0.5
    load([model], [parameter + decentral.rank() for parameter in model.parameters()])
    optimizer = torch.optim.SGD(divide(model, "shards").parameters(), lr=0.1)
    algorithm = {"name": "streaming", "max_slowdown": 1}  # or measured speeds would weight the nodes
    model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, synchronize=False)
    for step in range(40):
        (0 * compute_loss(model, dist.get_rank(), step)).backward()
        dist.barrier()  # a node that stood still would copy the other
        optimizer.step()
    torch.testing.assert_close(gather_parameters(model), mean, rtol=0, atol=1e-3)


def run_loops_rank() -> None:
    """The second rank of each node begins late, so its clock differs, and the first node is slow."""
    decentral.init(ranks_per_node=PARTS)
    for name in (name for name in NAMES if name == "dsgd" or class_of(name).is_asynchronous):
        if class_of(name).works_on_request:  # refused
            continue
        model, passes = divide(build_model(), "shards"), []
        model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.01), algorithm=name)
        for steps, seconds in ((4, None), (None, 0.3), (4, None)):
            time.sleep(0.15 * (dist.get_rank() % PARTS))
            for step in optimizer.steps(steps, seconds=seconds):
                optimizer.zero_grad()
                compute_loss(model, dist.get_rank(), step).backward()
                time.sleep(0.03 * (dist.get_rank() == 0))
                optimizer.step()
                passes.append(step)
        dist.all_gather_object(by_rank := [None] * NODES * PARTS, passes)
        assert passes
        assert by_rank[::PARTS] == by_rank[1::PARTS], name
    decentral.shutdown()


def assert_refused(model: nn.Module, name: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm=build_settings(name)["algorithm"])


def run_asynchronous_rank() -> None:
    decentral.init(ranks_per_node=PARTS)
    shards, tensors = (divide(build_model(), how) for how in ("shards", "tensors"))
    for name in NAMES:
        if class_of(name).works_on_request:
            assert_refused(shards, name, "the ranks of a node must compute together")
        elif class_of(name).is_asynchronous:
            assert_refused(tensors, name, "found 2 copies of parameter 2.bias in a node")
    stream_shards()
    decentral.shutdown()


def run_rank() -> None:
    decentral.init(ranks_per_node=PARTS)
    for order, how in DIVISIONS:
        expected = train_undivided(order, 1 if how == "tensors" else PARTS)[dist.get_rank() // PARTS]
        tolerance = 1e-5 if order == "qg-dadam" else 1e-6  # Adam's quotients have larger rounding errors
        difference = (train_divided(order, how) - expected).abs().max()
        assert difference <= tolerance, (order, how, difference)
    decentral.shutdown()


def start_ranks(function: Callable[[], None]) -> None:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={NODES * PARTS}"]
    command = [*launcher, "-m", __name__, function.__name__]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.skipif(torch.__version__.startswith("2.8."), reason="FSDP of torch 2.8 sums gradients over gloo")
def test_nodes_of_two_ranks_learn_what_undivided_ones_do() -> None:
    start_ranks(run_rank)


@pytest.mark.long
@pytest.mark.processes
def test_asynchronous_methods_take_shards_and_refuse_the_copies_of_tensor_parallelism() -> None:
    start_ranks(run_asynchronous_rank)


@pytest.mark.long
@pytest.mark.processes
def test_the_ranks_of_a_node_have_the_same_passes_of_a_loop() -> None:
    start_ranks(run_loops_rank)


@pytest.mark.usefixtures("_default_group")
def test_the_vector_follows_shards_that_get_new_memory() -> None:
    """A Trainer may move the model after `wrap`. Nodes that mix the shards' old memory would each train alone."""
    model = fully_shard(build_model(), mesh=init_device_mesh("cpu", (1,)))
    flat = FlatModel(model, torch.optim.SGD(model.parameters()))
    model.double().float()
    for parameter in model.parameters():
        nn.init.ones_(parameter)
    flat.read_parameters()
    assert flat.x.eq(1).all()
    with flat.use_vector(torch.zeros_like(flat.x)):
        assert not gather_parameters(model).any()


def test_the_reference_moves_and_differs_by_order() -> None:
    found = [train_undivided(order)[0] for order in ORDERS]
    assert all((one - other).abs().max() > 1e-3 for one, other in pairwise(found))


def test_an_undivided_parameter_beside_shards_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"found parameter 0\.weight, which is not sharded"):
        check_shards(build_model(), range(2), survives=False)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    globals()[sys.argv[1]]()
    dist.destroy_process_group()
