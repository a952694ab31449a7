"""Scripts for ranks that have a GPU each: `torchrun ... -m tests.accelerator.tree_cases CASE`."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from typing import Any
from unittest.mock import patch

import networkx as nx
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

import decentral
from decentral.runtime.trees import meter
from decentral.runtime.trees.tree_probe import TreeProbe
from tests.accelerator.stand_in import records
from tests.integrations.tree_hook_ranks import Prescribed

TOLERANCES = {2: 0.8, 4: 0.2, 16: 0.01}
"""By bits, the largest error of a mean, relative to its norm."""
DDP_TIMED_STEPS = 10


def choose_gpu() -> None:
    """Take another GPU than that of the local rank, which torch would guess."""
    torch.cuda.set_device((int(os.environ["LOCAL_RANK"]) + 1) % torch.cuda.device_count())


def build_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(19, 33), nn.Tanh(), nn.Linear(33, 7, bias=False))


def compute_loss(model: nn.Module, step: int) -> Tensor:
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    inputs = torch.randn(16, 19, generator=generator).to(next(model.parameters()), non_blocking=True)
    return (model(inputs) - inputs[:, :7]).square().mean()


def gather(vector: Tensor) -> Tensor:
    rows = [torch.empty_like(vector) for _ in range(dist.get_world_size())]
    dist.all_gather(rows, vector)
    return torch.stack(rows)


def assert_equal_on_all_ranks(vector: Tensor) -> None:
    assert (gather(vector.detach()) == vector).all()


def assert_communicators(count: int) -> None:
    """On the stand-in, assert that this rank has connected so many communicators of NCCL."""
    if records.IS_ON_STAND_IN:
        assert [record.process for record in records.read_records("connect")].count(os.getpid()) == count


def read_gradient(model: nn.Module) -> Tensor:
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).float()


@contextmanager
def forbid_waits() -> Iterator[None]:
    """On the stand-in, let no event complete, and assert that this thread waits for nothing."""
    if not records.IS_ON_STAND_IN:
        yield
        return
    before = records.count_waits()
    records.stall(True)
    try:
        yield
    finally:
        records.stall(False)
    assert records.count_waits() == before


def hook_without_waits(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Call `tree_hook`, which may wait in its first two steps and in its review. It runs in autograd's thread."""
    steps = 0 if state._average is None else state._average.meter.steps
    if steps <= meter.WARM_UP_STEPS or (steps == meter.FIRST_REVIEW - 1 and not bucket.index()):
        return decentral.tree_hook(state, bucket)
    with forbid_waits():
        return decentral.tree_hook(state, bucket)


def check_means(state: Any, dtype: torch.dtype = torch.float32, hook: Callable[..., Any] = hook_without_waits) -> None:
    """Assert that all ranks get the same gradient, near the exact mean, before and after DDP rebuilds its buckets."""
    local = build_model().to("cuda", dtype)
    model = DistributedDataParallel(deepcopy(local), bucket_cap_mb=0.0005)
    model.register_comm_hook(state, hook)
    for step in range(4):
        for replica in (local, model):
            replica.zero_grad()
            compute_loss(replica, step).backward()
        found = read_gradient(model)
        exact = gather(read_gradient(local)).mean(0)
        assert_equal_on_all_ranks(found)
        assert 0 < (found - exact).norm() < TOLERANCES[state.bits] * exact.norm(), (state.topology, state.bits, step)


def check_loads_masks_and_accumulation(state: Any, dtype: torch.dtype = torch.float32) -> None:
    """Assert that none of them makes the hook wait after its first steps."""
    local = build_model().to("cuda", dtype)
    model = DistributedDataParallel(deepcopy(local), bucket_cap_mb=0.0005)
    kept = (torch.arange(33 * 19, device="cuda") % 3 == 0).view(33, 19)
    for network in (local, model.module):
        network[0].weight.register_hook(kept.mul)
    model.register_comm_hook(state, hook_without_waits)
    for step in range(12):
        if step == 4 and dist.get_rank() == 1:
            state.load_state_dict({"step": 100, "errors": []})
        for replica in (local, model):
            compute_loss(replica, step).backward()
    found = read_gradient(model)
    exact = gather(read_gradient(local)).mean(0)
    assert_equal_on_all_ranks(found)
    assert (found - exact).norm() < TOLERANCES[state.bits] / 2 * exact.norm()
    assert not model.module[0].weight.grad[~kept].any()


def check_factors(state: Any, dtype: torch.dtype = torch.float32) -> None:
    """Assert that each of a batch of equal matrices gets the mean of its own gradients, which have rank 1."""
    torch.manual_seed(0)
    shapes = ((64, 80), (80, 1), (64, 80), (80, 64), (64, 80), (80, 1))
    means = [torch.outer(*map(torch.randn, shape)).to("cuda", dtype) for shape in shapes]
    model = DistributedDataParallel(Prescribed(means))
    model.register_comm_hook(state, hook_without_waits)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    share = (2 * dist.get_rank() + 1) / dist.get_world_size()
    for _ in range(5):
        optimizer.zero_grad()
        model([share * mean for mean in means]).backward()
        assert_equal_on_all_ranks(read_gradient(model))
        for weight, mean in zip(model.parameters(), means, strict=True):
            assert (weight.grad - mean).norm() < 0.4 * mean.norm()
        optimizer.step()


def count_launches_of_factors(layers: int) -> int:
    """Return the launches of the hook for one bucket of equal layers."""
    gradients = layers * [torch.ones(64, 80, device="cuda"), torch.ones(64, device="cuda")]
    counts = []

    def count_hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        before = records.count_launches()
        future = decentral.tree_hook(state, bucket)
        counts.append(records.count_launches() - before)
        return future

    model = DistributedDataParallel(Prescribed(gradients))
    model.register_comm_hook(decentral.TreeState(bits=0.5), count_hook)
    for _ in range(3):
        model.zero_grad()
        model(gradients).backward()
    return counts[-1]


def hook_below_one_bit() -> None:
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    check_factors(decentral.TreeState(bits=0.5))
    check_factors(decentral.TreeState("ring", 0.9, ranks_per_node=2), torch.bfloat16)
    dist.destroy_process_group()


def launches_below_one_bit() -> None:
    records.skip_triton_kernels()
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    few, many = map(count_launches_of_factors, (2, 6))
    assert 0 < few == many < 150, (few, many)
    dist.destroy_process_group()


def hook_in_a_capture() -> None:
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        model = DistributedDataParallel(build_model().cuda())
        model.register_comm_hook(decentral.TreeState(), decentral.tree_hook)
        inputs = torch.ones(16, 19, device="cuda")
        for _ in range(DDP_TIMED_STEPS + 1):
            model(inputs).sum().backward()
    with (
        pytest.raises(Exception, match="capture of a CUDA graph"),
        torch.cuda.graph(torch.cuda.CUDAGraph(), stream=stream),
    ):
        model(inputs).sum().backward()
    dist.destroy_process_group()


def hook_after_torch() -> None:
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    check_means(decentral.TreeState())
    check_means(decentral.TreeState("ring", bits=2), torch.bfloat16)
    check_means(decentral.TreeState(nx.path_graph(dist.get_world_size()), bits=16))
    check_means(decentral.TreeState(ranks_per_node=2), torch.bfloat16)
    check_loads_masks_and_accumulation(decentral.TreeState())
    check_loads_masks_and_accumulation(decentral.TreeState(ranks_per_node=2), torch.bfloat16)
    check_means(decentral.TreeState("auto"))
    assert_communicators(1)
    dist.destroy_process_group()


def hook_with_auto() -> None:
    """The ranks probe over NCCL, though a slow link is prescribed. Later steps and the statistics wait for nothing."""
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    measure = TreeProbe.measure

    def hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        with forbid_waits() if step >= meter.FIRST_REVIEW else nullcontext():
            assert not step or decentral.stats(state)["bytes_sent"] > 0
            return decentral.tree_hook(state, bucket)

    state = decentral.TreeState(bits="auto")
    model = DistributedDataParallel(build_model().cuda(), bucket_cap_mb=0.0005)
    model.register_comm_hook(state, hook)
    with patch.object(TreeProbe, "measure", lambda *given: measure(*given)._replace(byte_s=1.0)):
        for step in range(meter.REPORTED_STEPS):
            model.zero_grad()
            compute_loss(model, step).backward()
    assert_equal_on_all_ranks(read_gradient(model))
    assert decentral.stats(state)["bits"] <= 1
    assert_communicators(1)
    dist.destroy_process_group()


def hook_after_decentral() -> None:
    decentral.init(timeout_s=120)
    choose_gpu()
    check_means(decentral.TreeState(bits=2))
    check_means(decentral.TreeState("ring"))
    check_means(decentral.TreeState(nx.path_graph(dist.get_world_size())), torch.bfloat16)
    check_means(decentral.TreeState(bits=2, ranks_per_node=2))
    check_means(decentral.TreeState("auto"))
    assert_communicators(1)
    decentral.shutdown()


def hook_over_gloo() -> None:
    choose_gpu()
    dist.init_process_group("gloo")
    check_means(decentral.TreeState(), hook=decentral.tree_hook)
    check_means(decentral.TreeState(bits=2), torch.bfloat16, decentral.tree_hook)
    assert_communicators(0)
    dist.destroy_process_group()


def hook_under_sanitizer() -> None:
    """Torch's sanitizer raises an error if two streams use a tensor without an event between them."""
    from torch.cuda._sanitizer import enable_cuda_sanitizer

    enable_cuda_sanitizer()
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    # Below 4 bits all lanes may set one flag, by an atomic operation that the sanitizer takes for a race.
    check_means(decentral.TreeState(bits=4), hook=decentral.tree_hook)
    check_loads_masks_and_accumulation(decentral.TreeState(bits=4))
    dist.destroy_process_group()


def train_wrapped(topology: str, bits: int) -> None:
    model = build_model().cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    algorithm = {"name": "tree-allreduce", "bits": bits}
    model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology=topology)

    def take_step(step: int) -> Tensor:
        optimizer.zero_grad()
        loss = compute_loss(model, step)
        loss.backward()
        optimizer.step()
        return loss.detach()

    losses = [take_step(step) for step in range(DDP_TIMED_STEPS + 1)]
    with forbid_waits():
        losses += [take_step(step) for step in range(2)]
    assert losses[-2] < losses[0] / 2, losses
    assert_equal_on_all_ranks(parameters_to_vector(model.parameters()))
    assert_communicators(1)
    decentral.unwrap(model)  # the final average connects another, as under `ddp`


def wrap_ranks() -> None:
    decentral.init(timeout_s=120)
    choose_gpu()
    train_wrapped("ring", 2)
    decentral.shutdown()


def wrap_nodes() -> None:
    decentral.init(timeout_s=120, ranks_per_node=2)
    choose_gpu()
    train_wrapped("complete", 4)
    decentral.shutdown()


def wrap_shards() -> None:
    """The shards are uneven, and by their own sizes the ranks of a node would end a bucket at different parameters."""
    from torch.distributed.fsdp import fully_shard

    decentral.init(timeout_s=120, ranks_per_node=2)
    choose_gpu()
    model = fully_shard(build_model().cuda(), mesh=decentral.node_mesh())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    algorithm = {"name": "tree-allreduce", "bucket_mb": 450 / 2**20}
    model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology="complete")
    with patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single) as all_to_all:
        for step in range(3):
            optimizer.zero_grad()
            compute_loss(model, step).backward()
            optimizer.step()
    assert all_to_all.call_count == (3 * 2 * 4 if dist.get_world_size() > 2 else 0)  # steps, buckets, hops
    assert_equal_on_all_ranks(torch.cat([parameter.full_tensor().flatten() for parameter in model.parameters()]))
    decentral.unwrap(model)
    decentral.shutdown()


def hook_under_hsdp() -> None:
    """After the hook's review of its first steps, the host waits for nothing."""
    from tests.integrations import hsdp_hook_cases as hsdp

    os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"  # HSDP has two communicators, also without the hook
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())
    mesh = hsdp.build_mesh((2, dist.get_world_size() // 2), "cuda")
    for bits, limit in ((4, 0.2), (0.5, 0.9)):
        model = hsdp.compare_with_torch(mesh, hsdp.accumulate, limit, "complete", bits)
        for step in range(DDP_TIMED_STEPS):
            hsdp.run_backward(model, step)
        with forbid_waits(), torch.autograd.set_multithreading_enabled(False):  # waits are counted by thread
            hsdp.run_backward(model, 0)
    dist.destroy_process_group()


def count_launches_by_layers() -> None:
    """The hook's launches for one bucket are the same with two equal layers and with seven."""
    records.skip_triton_kernels()
    choose_gpu()
    dist.init_process_group("nccl", device_id=torch.cuda.current_device())

    def count_hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        before = records.count_launches()
        future = decentral.tree_hook(state, bucket)
        launches[-1] = records.count_launches() - before
        return future

    for bits, ranks_per_node in ((4, 1), (2, 2)):
        launches = []
        for depth in (2, 7):
            launches.append(0)
            layers = nn.Sequential(*(nn.Linear(128, 128, device="cuda") for _ in range(depth)))
            model = DistributedDataParallel(layers, bucket_cap_mb=25)
            model.register_comm_hook(decentral.TreeState(bits=bits, ranks_per_node=ranks_per_node), count_hook)
            for _ in range(3):
                model.zero_grad()
                model(torch.randn(4, 128, device="cuda")).sum().backward()
        assert 0 < launches[0] == launches[1], (bits, ranks_per_node, launches)
    dist.destroy_process_group()


def train_by_lightning() -> None:
    import lightning
    from lightning.pytorch.strategies import DDPStrategy

    class Regression(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = build_model()

        def training_step(self, step: Tensor) -> Tensor:
            losses.append(compute_loss(self.layers, int(step)))
            return losses[-1]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.5)

    losses: list[Tensor] = []
    state = decentral.TreeState("ring", bits=2)
    strategy = DDPStrategy(ddp_comm_state=state, ddp_comm_hook=decentral.tree_hook)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    devices = int(os.environ["WORLD_SIZE"])
    trainer = lightning.Trainer(accelerator="cuda", devices=devices, strategy=strategy, max_steps=12, **quiet)
    module = Regression()
    trainer.fit(module, torch.utils.data.DataLoader(range(100)))
    assert state.state_dict()["step"] == 12
    assert losses[-1] < losses[0] / 2, losses
    assert_equal_on_all_ranks(parameters_to_vector(module.cuda().parameters()))
    assert_communicators(1)
    dist.destroy_process_group()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
