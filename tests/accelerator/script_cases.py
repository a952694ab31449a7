"""Scripts for ranks that have a GPU each: `torchrun ... -m tests.accelerator.script_cases CASE...`.

No rank takes the GPU of its local rank, which is the one that torch guesses.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import decentral
from tests.accelerator.stand_in.records import count_waits, skip_triton_kernels


def choose_gpu() -> None:
    torch.cuda.set_device((decentral.local_rank() + 1) % torch.cuda.device_count())


def wrap_zeros(size: int, dtype: torch.dtype = torch.float32, **arguments: object) -> tuple:
    """Wrap a square matrix of zeros on this rank's GPU, with SGD at a rate of 1."""
    model = nn.Linear(size, size, bias=False, device="cuda", dtype=dtype)
    nn.init.zeros_(model.weight)
    return decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=1), **arguments)


def gossip() -> None:
    decentral.init("nccl", timeout_s=60)
    choose_gpu()
    model, optimizer = wrap_zeros(1)
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.full((1,), 1.0 + 2 * decentral.rank(), device="cuda")).sum().backward()
        optimizer.step()
    assert model.weight.item() == -20, model.weight
    own = torch.tensor(float(decentral.rank()), device="cuda")
    assert decentral.neighbors(device=own.device).mix(own).item() == 0.5


def gossip_after_nccl() -> None:
    """Use NCCL before `decentral.init`, which is too late for its launch order unless the launcher has set that."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    dist.all_reduce(torch.ones(1, device="cuda"))
    decentral.init()
    try:
        model, optimizer = wrap_zeros(1)
    except decentral.ConfigError as error:
        sys.stdout.write(f"refused: {error}\n")
    else:
        model(torch.ones(1, device="cuda")).sum().backward()
        optimizer.step()
    decentral.shutdown()
    dist.destroy_process_group()


def receive_late() -> None:
    decentral.init("nccl", timeout_s=60)
    choose_gpu()
    own = torch.ones(2, device="cuda")
    dist.all_reduce(own)
    if decentral.rank() == 0:
        dist.batch_isend_irecv([dist.P2POp(dist.isend, own, 1)])
        Path("sent").touch()
    else:
        time.sleep(0.5)
        assert not Path("sent").exists()
        dist.batch_isend_irecv([dist.P2POp(dist.irecv, own, 0)])


def stream_beside_a_graph() -> None:
    decentral.init(timeout_s=60)
    choose_gpu()
    algorithm = {"name": "streaming", "bits": 8, "max_slowdown": 1}
    model, optimizer = wrap_zeros(2048, torch.bfloat16, algorithm=algorithm)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        model.weight.grad = torch.full_like(model.weight, 1.0 - 2 * decentral.rank())
        for step in range(100):
            if step == 3:
                torch.cuda.set_sync_debug_mode("error")
            optimizer.step()
            model.weight.grad.zero_()
            time.sleep(0.02)
            if step == 2:  # while the first fragments travel
                with torch.cuda.graph(torch.cuda.CUDAGraph()):
                    model.weight.grad.zero_()
                    time.sleep(0.1)
        torch.cuda.set_sync_debug_mode("default")
        assert model.weight.abs().max().item() < 0.01, model.weight


def call_torch_distributed() -> None:
    """Each operation is the first on a GPU in its group."""
    decentral.init(timeout_s=60)
    groups = [dist.new_group() for _ in range(3)]
    dist.barrier()
    choose_gpu()
    rank = dist.get_rank()
    size = dist.get_world_size()
    total = torch.ones(2, device="cuda")
    dist.all_reduce(total)
    assert total.tolist() == [size, size]
    dist.barrier(groups[0], device_ids=[torch.cuda.current_device()])
    own = torch.full((2,), rank, device="cuda")
    received = torch.full_like(own, -1)
    if rank == 0:
        dist.send(own, 1, groups[1])
    if rank == 1:
        dist.recv(received, 0, groups[1])
        assert received.tolist() == [0, 0]
    send = dist.P2POp(dist.isend, own, (rank + 1) % size, groups[2])
    receive = dist.P2POp(dist.irecv, received, (rank - 1) % size, groups[2])
    for work in dist.batch_isend_irecv([send, receive]):
        work.wait()
    assert received.tolist() == 2 * [(rank - 1) % size]


def stay_on_the_cpu() -> None:
    decentral.init(timeout_s=60, ranks_per_node=2)
    for group in (None, dist.new_group(), decentral.node_mesh("cpu").get_group()):
        total = torch.ones(1)
        dist.all_reduce(total, group=group)
        dist.barrier(group)
        assert total == 2
    train_and_resume({"algorithm": "dsgd"})


def train_and_resume(arguments: dict) -> Tensor:
    """Train on the default device, save and load, train on, and return the mean of all nodes' weights."""
    generator = torch.Generator().manual_seed(dist.get_rank())
    torch.manual_seed(0)
    model = nn.Linear(8, 3, device="cpu").to(torch.get_default_device())
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.05), samples=100, **arguments)

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = (model(inputs) - inputs[:, :3]).square().mean()
        loss.backward()
        return loss

    for _ in range(2):
        for _ in optimizer.steps(12):
            inputs = torch.randn(16, 8, generator=generator, device="cpu").to(torch.get_default_device())
            optimizer.step(closure)
        state = decentral.state_dict(model)
    decentral.load_state_dict(model, state)
    return parameters_to_vector(decentral.unwrap(model).parameters()).detach().cpu()


def train_by_every_method() -> None:
    from decentral.config.registry import METHODS, class_of
    from tests.integrations.loop.registry_script import REFUSALS, choose_settings

    decentral.init(timeout_s=60)
    choose_gpu()
    for name in sorted(METHODS.keys() - REFUSALS):
        arguments = {key: choose_settings(name)[key] for key in ("algorithm", "topology")}
        with torch.device("cuda"):
            on_gpu = train_and_resume(arguments)
        assert on_gpu.isfinite().all(), name
        if not class_of(name).is_asynchronous:  # whose results depend on timing
            torch.testing.assert_close(on_gpu, train_and_resume(arguments), msg=name)


def stream_on_a_schedule() -> None:
    """The gradients are exact, so Triton's kernels must give the bits of main memory, also after a reset."""
    decentral.init(timeout_s=60)
    choose_gpu()
    weights = []
    for device in ("cpu", "cuda", ("cuda", "cpu")[decentral.rank()]):
        torch.manual_seed(0)
        model = nn.Linear(20, 20).to(device)
        algorithm = {"name": "streaming", "schedule": {"pass_steps": 1}, "keep_optimizer": True, "outer_momentum": 0.5}
        model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=2**-6), algorithm=algorithm)
        torch.manual_seed(1 + decentral.rank())
        for step in range(4):
            if step == 2:
                nn.init.ones_(model.bias)
            optimizer.zero_grad()
            model(torch.randn(20).to(device)).sum().backward()
            optimizer.step()
        weights.append(parameters_to_vector(model.parameters()).detach().cpu())
        decentral.unwrap(model)
    assert all(torch.equal(each, weights[0]) for each in weights)


def count_waits_of_streams() -> None:
    for survives, expected in ((False, 0), (True, 1)):
        decentral.init({"survive": survives}, timeout_s=60)
        choose_gpu()
        model, optimizer = wrap_zeros(64, algorithm="streaming")
        counts = []
        for _ in range(15):
            optimizer.zero_grad()
            model(torch.ones(64, device="cuda")).sum().backward()
            optimizer.step()
            counts.append(count_waits())
        assert counts[-1] - counts[-11] == 10 * expected, (survives, counts)
        decentral.unwrap(model)
        decentral.shutdown()


def count_waits_of_nodes() -> None:
    from tests.accelerator import step_costs

    skip_triton_kernels()
    decentral.init("nccl", timeout_s=60, ranks_per_node=2)
    choose_gpu()
    _, waits, bytes_to_host, _ = step_costs.measure_costs(step_costs.METHODS["auto"], 1 << 22, torch.float32, tensors=4)
    assert waits == 0
    assert 0 < bytes_to_host < 1000  # the headers of frames


def die_and_return() -> None:
    """Each step adds 1 to each weight. Rank 1 is killed once, and both ranks go on for 20 steps after its return."""
    decentral.init({"survive": True, "patience_s": 60})
    choose_gpu()
    model, optimizer = wrap_zeros(512, topology="complete")
    killed = Path("killed")
    last_step = Path("last-step")
    has_returned = killed.exists()
    for step in optimizer.steps(10**6):
        if decentral.rank() == 1 and step == 5 and not has_returned:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(-torch.ones(512, device="cuda")).sum().backward()
        optimizer.step()
        if last_step.is_symlink() and step >= int(last_step.readlink().name):
            break
        if has_returned and not last_step.is_symlink():
            last_step.symlink_to(str(step + 20))
        time.sleep(0.05)
    assert (model.weight - (step + 1)).abs().max() <= 2, (step, model.weight)


if __name__ == "__main__":
    for case in sys.argv[1:]:
        globals()[case]()
        decentral.shutdown()
