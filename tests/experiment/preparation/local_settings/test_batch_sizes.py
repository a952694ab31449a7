"""Experiments with `adaptive_batch` and `optimizer.batch_scaling`."""

import json
from contextlib import nullcontext
from copy import deepcopy
from math import ceil
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from decentral.errors import ConfigError, Notice
from decentral.experiment.prediction.plan import dry_run
from tests.data.datasets import Points, Stream
from tests.experiment.checkpoint.runs import Place, assert_same, metrics
from tests.experiment.notices import LAST_STEPS, OF_SOME_METHODS, SCALED_RATE, SMALL_NODES, TARGETS, ignore
from tests.experiment.preparation.local_settings.batch_size_runs import AGREED, BASE, DIVE, FOLLOWS, NORM, prepare, run
from tests.experiment.preparation.local_settings.methods import EIGHT_ROUNDS, SIMULATED, choose_settings
from tests.support.combinations import for_each

pytestmark = ignore(SCALED_RATE)

CLOCK = {"gradient_s": 1.0, "latency_s": 0.0, "rate_bit_s": None}


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path, **BASE)


def load_stream() -> Any:
    return Stream(), Points(seed=1)


def load_stored() -> Any:
    return Points(classes=[0, 1, 2]), Points(seed=1)


def build_normed() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 10))


@pytest.mark.parametrize("every", [None, 2])
def test_gossip_follows_the_equations(place: Place, every: int | None) -> None:
    section, optimizer = NORM | {"agree_every": every}, FOLLOWS | {"schedule": "linear"}
    place.changes |= {"nodes": 6, "rounds": 5, "dtype": "float64", "clock": CLOCK}
    with nullcontext() if every else pytest.warns(Notice, match="nodes with larger batches take longer steps"):
        ready = prepare(place, adaptive_batch=section, optimizer=optimizer)
    model, batches = deepcopy(ready.task.initial_model), [ready.task.build_batches(i) for i in range(6)]
    x, wanted = ready.task.initial_vector().repeat(6, 1), torch.full((6,), 4)
    sizes, samples, seconds = wanted.clone(), torch.zeros(6), torch.zeros(6)

    def around(values: torch.Tensor) -> torch.Tensor:
        return torch.stack([values.roll(shift, 0) for shift in (-1, 0, 1)])

    for t in range(5):
        if every is None or t % every == 0:
            wanted = wanted if every is None else around(wanted).amax(0)
            sizes = wanted.clone()
        for i, size in enumerate(sizes.tolist()):
            nn.utils.vector_to_parameters(x[i].clone(), model.parameters())
            inputs, targets = map(torch.cat, zip(*(batches[i].next() for _ in range(size // 4)), strict=True))
            losses = cross_entropy(model(inputs), targets, reduction="none")
            found = torch.autograd.grad(losses, [*model.parameters()], torch.eye(size).double(), is_grads_batched=True)
            g = torch.cat([block.flatten(1) for block in found], 1)
            asked = float(g.var(0).sum() / (0.7**2 * g.mean(0).square().sum()))
            wanted[i] = min(64, max(int(wanted[i]), 4 * ceil(asked / 4)))
            x[i] -= 0.02 * (1 - t / 5) * size / 4 * g.mean(0)
        x, samples, seconds = around(x).mean(0), samples + sizes, around(seconds + sizes / 4).amax(0)

    rows, models = run(ready)
    torch.testing.assert_close(models, x, rtol=0, atol=1e-12)
    assert (rows[-1].batch_sizes, rows[-1].samples) == (sizes.tolist(), samples.tolist())
    assert len(sizes.unique()) > 1
    assert rows[-1].seconds == seconds.max()
    sent = 2 * (5 * (64 + x[0].nbytes) + (2 * 72 if every else 0))
    assert rows[-1].bytes_sent[0] == dry_run(ready, 0)[0].bytes_sent == sent


def test_measuring_and_counting_change_no_bit(place: Place) -> None:
    sections = (None, "none", NORM | {"eta": 1000})
    plain, *others = (
        run(prepare(place, adaptive_batch=s, rounds=2, model=f"{__name__}:build_normed")) for s in sections
    )
    assert plain[0][-1].samples is None
    for rows, models in others:
        assert torch.equal(models, plain[1])
        assert (rows[-1].samples, rows[-1].test_loss) == ([8] * 4, plain[0][-1].test_loss)


def test_an_asynchronous_row_has_the_samples_of_its_own_time(place: Place) -> None:
    rows, _ = run(prepare(place, adaptive_batch=NORM, algorithm="async-gradient-push", clock=CLOCK, rounds=8))
    assert len({*rows[1].samples}) > 1
    assert rows[-1].samples == [4 * seconds for seconds in rows[-1].free_run.seconds]
    for row in rows[:-1]:  # one node has just ended a step, and the others have drawn a batch that they still work on
        ahead = [samples - 4 * row.seconds for samples in row.samples]
        assert min(ahead) == 0
        assert all(samples <= size for samples, size in zip(ahead, row.batch_sizes, strict=True))


def test_a_node_with_few_samples_takes_the_agreed_rate(place: Place) -> None:
    section = NORM | {"eta": 1e-3, "max_size": 1024, "agree_every": 1}
    ready = prepare(place, adaptive_batch=section, optimizer=FOLLOWS, algorithm="allreduce", rounds=2)
    rows, models = run(ready)
    assert rows[-1].batch_sizes == [len(shard) // 4 * 4 for shard in ready.task.shards]
    assert len(models.unique(dim=0)) == 1 < len({*rows[-1].batch_sizes})


@for_each(case=[("SGD", "dsgd", 0.25), ("Adam", "dsgd", 0.5), ("SGD", "qg-dadam", 0.5)])
def test_the_rate_of_a_fixed_size(place: Place, case: tuple[str, str, float]) -> None:
    name, algorithm, factor = case
    plain, common = {"name": f"torch.optim.{name}"}, {"algorithm": algorithm, "rounds": 2, "nodes": 2}
    with pytest.warns(Notice, match=rf"batch size / 16\), which is lr \* {factor}"):
        scaled = prepare(place, optimizer=plain | {"lr": 0.1, "batch_scaling": {"reference": 16}}, **common)
    assert torch.equal(run(scaled)[1], run(prepare(place, optimizer=plain | {"lr": 0.1 * factor}, **common))[1])


STREAM = {"data": f"{__name__}:load_stream", "partition": None}
RESUMED: dict[str, dict[str, Any]] = {
    "agreed": {"adaptive_batch": DIVE | {"agree_every": 3}, "optimizer": FOLLOWS},
    "norm test": {"adaptive_batch": AGREED | {"every": 2}, "optimizer": FOLLOWS},
    "stream": STREAM,
    "stored": {"data": f"{__name__}:load_stored", "partition": None},
    "participation": {"adaptive_batch": AGREED, "participation": 0.75},
    "models": {
        "algorithm": {"name": "trust-distillation", "warmup": 2, "every": 2},
        "unlabeled": 20,
        "model": ["linear", {"name": "mlp", "hidden": [4]}],
    },
    "asynchronous": {"algorithm": "swift", "clock": CLOCK},
    "bf16": {"precision": "bf16"},
}


@pytest.mark.parametrize("name", [n if n == "agreed" else pytest.param(n, marks=pytest.mark.long) for n in RESUMED])
@ignore(TARGETS)
def test_a_run_resumes_within_an_epoch(place: Place, name: str) -> None:
    place.changes |= EIGHT_ROUNDS | {"adaptive_batch": DIVE} | RESUMED[name]
    whole = place.simulate("whole")
    place.simulate("stopped", rounds=5)
    assert_same(whole, place.simulate("stopped", resume=""))
    (method,) = json.loads((whole / "comparison.json").read_text())["methods"]
    assert method["samples_per_node"] == sum(metrics(whole)[-1]["samples"]) / 4
    assert method["final_batch_size"] > 4


def test_a_node_that_comes_back_has_the_size_of_its_neighbors(place: Place) -> None:
    clock = CLOCK | {"crashes": [{"node": 1, "from_s": 1.5, "until_s": 50}]}
    section = NORM | {"eta": 0.01, "max_size": 16, "agree_every": 2}
    rows, _ = run(prepare(place, adaptive_batch=section, clock=clock, transport={"survive": True}, rounds=24))
    assert rows[1].batch_sizes == [16, None, 16, 16]
    assert rows[-1].batch_sizes == [16] * 4
    assert rows[-1].seconds - rows[-2].seconds == pytest.approx(4 * 4)


REFUSED: dict[str, dict[str, Any]] = {
    "give 8 or more": {"adaptive_batch": NORM | {"max_size": 7}},
    "no batch can grow": {"adaptive_batch": "norm-test", "batch_size": 500},
    "start with the same size": {"adaptive_batch": AGREED, "batch_size": [4, 4, 4, 8]},
    "no known length": STREAM | {"adaptive_batch": "divebatch"},
    "cannot be scaled": {"optimizer": FOLLOWS},
    "too large": {"optimizer": {"batch_scaling": {"reference": 4}}, "batch_size": 5000},
    "no scaling rule is known": {"adaptive_batch": NORM, "optimizer": FOLLOWS | {"name": "torch.optim.Rprop"}},
    "the same step": {"adaptive_batch": NORM, "optimizer": FOLLOWS, "algorithm": "ddp"},
    "all samples": {"adaptive_batch": NORM, "algorithm": {"name": "local-descent", "gradient": "full"}},
    "absent": {"adaptive_batch": AGREED, "algorithm": "scaffold", "participation": 0.5},
}


@for_each(reason=REFUSED)
@ignore(LAST_STEPS, SMALL_NODES, TARGETS)
def test_refusals(place: Place, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        prepare(place, **REFUSED[reason])


NO_GROWTH = {"dp-sgd", "diff2", "curriculum"}
NO_AGREEMENT = {"mcgd", "sa-srrw", "walkman", "token-gossip", "token-exchange", "robust", "monna", "alone"}
NO_RATE = {"lead", "lead-lsvrg", "gut", "qg-gutm", "slowmo", "fedga", "gradalign", "walkman", "token-exchange"}
NO_RATE |= {"async-sgd", "ringmaster", "dc-asgd"}


@pytest.mark.long
@pytest.mark.parametrize("name", SIMULATED)
@ignore(*OF_SOME_METHODS, ".*nodes with larger batches take longer steps")
def test_every_method_grows_its_batches_or_is_refused(place: Place, name: str) -> None:
    place.changes |= choose_settings(name) | {"clock": CLOCK, "rounds": 6, "evaluate_every": 6, **BASE}
    section, plain = NORM | {"eta": 0.01, "max_size": 12}, prepare(place)
    if name in NO_GROWTH:
        with pytest.raises(ConfigError, match="adaptive_batch: none"):
            prepare(place, adaptive_batch=section)
        return
    rows, models = run(prepare(place, adaptive_batch=section))
    assert max(rows[-1].batch_sizes) == 12
    assert rows[-1].seconds > run(plain)[0][-1].seconds
    if name in NO_AGREEMENT or plain.is_asynchronous:
        with pytest.raises(ConfigError, match="remove agree_every"):
            prepare(place, adaptive_batch=AGREED)
    else:  # all ask for the largest size at once, so agreement changes only the bytes
        section |= {"agree_every": 1}
        agreed, same = run(prepare(place, adaptive_batch=section))
        assert torch.equal(models, same)
        assert agreed[-1].bytes_per_node > rows[-1].bytes_per_node
    if name in NO_RATE:
        with pytest.raises(ConfigError, match="remove batch_scaling"):
            prepare(place, adaptive_batch=section, optimizer=FOLLOWS)
    else:
        assert not torch.equal(models, run(prepare(place, adaptive_batch=section, optimizer=FOLLOWS))[1])
