"""The sync interval of `streaming` behind GPU queues of several lengths, with emulated GPU timing.

torchrun --master-port 29500 --nproc-per-node 2 -m launch.benchmarks.queued_gpu
"""

import decentral
from decentral.experiment.benchmarks.large_model import SleepingModel, time_steps
from tests.accelerator.queued_gpu import use_queued_gpu

PARAMETERS, STEP_S, STEPS = 40_000_000, 0.3, 45
QUEUES_S = (0.0, 0.02, 0.1)


def main() -> None:
    decentral.init("gloo")
    for queue_s in QUEUES_S:
        with use_queued_gpu(queue_s) as gpu:
            model = SleepingModel(PARAMETERS, STEP_S, decentral.rank())
            algorithm = {"name": "streaming", "keep_optimizer": True, "outer_momentum": 0.8}
            _, optimizer = decentral.wrap(model, model.build_optimizer(), algorithm=algorithm, topology="auto")
            waits_before = gpu.host_waits
            lag = time_steps(model, model, optimizer, range(STEPS)).lag
            pass_steps, waits = decentral.stats(optimizer)["pass_steps"], gpu.host_waits - waits_before
            decentral.unwrap(model)
        results = f"sync interval {pass_steps:.1f}, lag {lag:.1f}, {waits} waits"
        print(f"rank {decentral.rank()}, queue {queue_s:g} s: {results}")
    decentral.shutdown()


if __name__ == "__main__":
    main()
