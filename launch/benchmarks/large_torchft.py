"""torchft's Streaming DiLoCo in the loop of `decentral bench large`, on two ranks over loopback.

    python -m launch.benchmarks.large_torchft [FOLDER]

torchft is installed into a separate environment in the folder. It uses four fragments and a sync interval of 8 steps.
"""

import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import torch

from decentral.experiment.benchmarks.large_model import LAYERS, SleepingModel, time_steps
from decentral.experiment.benchmarks.resident_memory import read_peak_bytes, reset_peak

PARAMETERS, STEP_S, STEPS = 124_000_000, 0.3, 33
FRAGMENTS, PASS_STEPS = 4, 8
HOST, PORT = "127.0.0.1", 29710


def run_rank(rank: int) -> None:
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    model = SleepingModel(PARAMETERS, STEP_S, rank)
    optimizer = model.build_optimizer()
    plain = time_steps(model, model, optimizer, range(8))
    for weight in model.parameters():
        weight.detach().zero_()
    before, timeout = reset_peak(), timedelta(seconds=60)
    store = torch.distributed.TCPStore(HOST, PORT + 1 + rank, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout),
        load_state_dict=lambda _: None,
        state_dict=dict,
        min_replica_size=2,
        use_async_quorum=False,
        timeout=timeout,
        rank=0,
        world_size=1,
        hostname=HOST,
        store_addr=HOST,
        store_port=store.port,
        lighthouse_addr=f"http://{HOST}:{PORT}",
        replica_id=f"rank{rank}",
        init_sync=False,
    )
    length = LAYERS // FRAGMENTS
    fragments = [model.layers[first : first + length] for first in range(0, LAYERS, length)]
    outer = [torch.optim.SGD(each.parameters(), lr=0.7, momentum=0.8, nesterov=True) for each in fragments]
    with DiLoCo(manager, fragments, optimizer, outer, sync_every=PASS_STEPS, fragment_sync_delay=1):
        cost = time_steps(model, model, optimizer, _restore_gradients(model))
    more_models = (read_peak_bytes() - before) / (4 * PARAMETERS)
    print(
        f"rank {rank}: a step takes {cost.mean.wall_s:.2f} s; "
        f"relative throughput {plain.mean.wall_s / cost.mean.wall_s:.2f}; "
        f"extra memory {more_models:.2f} model sizes; lag {cost.lag:.1f}"
    )
    manager.shutdown(wait=False)


def _restore_gradients(model: SleepingModel):
    """Yield the steps. An outer step leaves other gradients, or none, in the parameters."""
    gradients = [weight.grad for weight in model.parameters()]
    for step in range(STEPS):
        for weight, gradient in zip(model.parameters(), gradients, strict=True):
            weight.grad = gradient
        yield step


def main(folder: str = "runs/peers") -> None:
    from launch.benchmarks.cluster import install

    python = install("torchft", Path(folder).resolve())
    lighthouse = subprocess.Popen([python.with_name("torchft_lighthouse"), "--min_replicas=2", f"--bind={HOST}:{PORT}"])
    try:
        code = "import sys; from launch.benchmarks.large_torchft import run_rank; run_rank(int(sys.argv[1]))"
        for rank in [subprocess.Popen([python, "-c", code, str(rank)]) for rank in range(2)]:
            rank.wait()
    finally:
        lighthouse.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
