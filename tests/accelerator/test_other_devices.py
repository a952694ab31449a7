"""What only a GPU would show, with torch made to tell of one: missing functions and dtypes, cuDNN, and clocks."""

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from decentral.config import Transport
from decentral.experiment.scoring.diagnostics import squared_norm
from decentral.integrations.loop.measurement import step_log
from decentral.integrations.loop.measurement.step_log import Measurement, StepLog
from decentral.integrations.loop.watch.first_gradient import fingerprint
from decentral.optim.sample_gradients import differentiate_samples
from decentral.primitives.placement import find_widest_dtype
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.devices import seed_generators


class WithoutDoubles(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        assert not isinstance(result, Tensor) or result.dtype != torch.float64
        return result


def test_mps_is_seeded_by_the_function_that_it_has(monkeypatch: pytest.MonkeyPatch) -> None:
    """`torch.mps` has no `manual_seed_all`."""
    seeds: list[int] = []
    monkeypatch.setattr(torch.mps, "manual_seed", seeds.append)
    with torch.random.fork_rng(devices=[]):
        seed_generators(torch.device("mps", 0), 7)
    assert seeds == [7]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_norms_are_summed_in_float64_without_such_a_tensor(dtype: torch.dtype) -> None:
    """Evaluations and the first step of `wrap` failed on mps, which has no float64."""
    x = torch.tensor([2.0**20, 1.0], dtype=dtype)
    with WithoutDoubles():
        assert squared_norm(x) == 2**40 + 1
        assert fingerprint(x) == (2**20 + 1, (2**40 + 1) ** 0.5)
    assert [find_widest_dtype(torch.device(kind)) for kind in ("mps", "cuda")] == [torch.float32, torch.float64]


def test_recurrent_layers_get_gradients_of_samples_without_cudnn() -> None:
    """cuDNN's kernels have no rule for vmap, which a trial on the CPU does not show."""
    layer, enabled = nn.GRU(2, 3, batch_first=True), []
    layer.register_forward_pre_hook(lambda *_: enabled.append(torch.backends.cudnn.enabled))
    differentiate_samples(layer, lambda outputs, _: outputs[0].sum(), torch.ones(4, 5, 2), torch.ones(4))
    assert enabled == [False]
    assert torch.backends.cudnn.enabled


def test_the_clock_of_compare_waits_for_the_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Here the host queues steps in no time, and the GPU takes a second for each."""
    clock, waits = {"host": 0.0, "gpu": 0.0}, []

    def synchronize(device: torch.device) -> None:
        waits.append(device)
        clock["host"] = max(clock.values())

    monkeypatch.setattr(step_log, "synchronize", synchronize)
    monkeypatch.setattr(step_log, "perf_counter", lambda: clock["host"])
    log = StepLog(World.single_rank(Transport()), Measurement(str(tmp_path)))
    for step in range(1, 102):
        clock["gpu"] += 1
        log.end_step(0.0, 0, torch.device("cuda"))
        if step == 31:
            log.report({"loss": 1.0})
        if step == 61:
            with log.pause(nullcontext()):
                clock["gpu"] += 50
    log.close()
    events = {line["event"]: line for line in map(json.loads, (tmp_path / "rank-0.jsonl").read_text().splitlines())}
    assert (events["report"]["seconds"], events["end"]["seconds"], events["end"]["step_s"]) == (30, 100, 1)
    assert len(waits) < 20
