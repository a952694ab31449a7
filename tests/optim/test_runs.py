"""The optimizers in experiments: with every method, resumed, on real processes and on a second device."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from decentral.errors import ConfigError
from decentral.experiment.preparation import prepare_main_method
from decentral.experiment.run import simulate
from decentral.registry import class_of
from decentral.training.objective import flat_parameters
from tests.accelerator.device import can_build
from tests.experiment.test_resume import Place, assert_same, metrics
from tests.optim.cases import CASES
from tests.optim.methods import SETTINGS

long = pytest.mark.long


def load_models(run: Path, nodes: int = 3) -> torch.Tensor:
    files = [load_file(run / "models" / f"node-{node}.safetensors") for node in range(nodes)]
    return torch.stack([torch.cat([file[name].flatten() for name in sorted(file)]) for file in files])


@pytest.mark.parametrize("case", [pytest.param(case, marks=[long] * (case != "nested")) for case in CASES])
def test_a_resumed_run_has_the_same_bits(case: str, tmp_path: Path) -> None:
    place = Place(tmp_path, optimizer=CASES[case] | {"schedule": {"name": "cosine", "rounds": 20}})
    place.simulate("stopped", rounds=10, evaluate_every=2)
    assert_same(place.simulate("stopped", resume="", evaluate_every=2), place.simulate("whole", evaluate_every=2))


@pytest.mark.skipif("muon" not in CASES, reason="needs torch 2.9")
def test_a_run_of_muon_resumes_under_its_new_name(tmp_path: Path) -> None:
    place = Place(tmp_path, optimizer=CASES["muon"], rounds=7)
    place.simulate("old", rounds=5, optimizer=CASES["muon"] | {"name": "decentral.training.muon.Muon"})
    assert torch.equal(load_models(place.simulate("old", resume="")), load_models(place.simulate("whole")))


class Tagged(torch.optim.SGD):
    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"tag": object()}


def test_further_state_that_cannot_be_stored_is_left_out_with_a_warning(tmp_path: Path) -> None:
    place = Place(tmp_path, optimizer={"name": f"{__name__}.Tagged", "lr": 0.1, "momentum": 0.9})
    with pytest.warns(UserWarning, match=r"leaves out \['tag'\]"):
        place.simulate("stopped", rounds=10)
    assert_same(place.simulate("stopped", resume=""), place.simulate("whole"))


@long
@pytest.mark.parametrize("method", SETTINGS)
def test_a_method_steps_with_each_optimizer_or_says_why_not(method: str, tmp_path: Path) -> None:
    place, ends = (
        Place(tmp_path, **SETTINGS[method], rounds=12, evaluate_every=12, diagnostics=[], checkpoint={}),
        set(),
    )
    for optimizer in CASES.values():
        experiment = place.experiment(optimizer=optimizer)
        if class_of(method).replaces_optimizer is True:
            with pytest.raises(ConfigError, match="takes the local step itself"):
                prepare_main_method(experiment)
            continue
        modules = simulate(prepare_main_method(experiment), lambda _: None)
        models = [flat_parameters(module) for module in modules.values()]
        assert all(model.isfinite().all() for model in models), optimizer
        end = torch.cat(models).numpy().tobytes()
        assert end not in ends, optimizer
        ends.add(end)
        if method in ("allreduce", "ef21", "dp-sgd"):
            assert all(torch.equal(model, models[0]) for model in models), optimizer


@long
@pytest.mark.parametrize("case", ["rotational-adamw", "multilayer-lookahead"])
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "dsgd", "order": "adapt-while-communicate"},
        {"name": "delayed-dsgd", "delay": 3},
        {"name": "dcd", "compression": "int8"},
        {"name": "ef14", "compression": {"name": "random-k", "fraction": 0.1}},
        {"name": "exact-diffusion"},
    ],
    ids=lambda section: section["name"],
)
def test_pulling_weights_back_does_not_fight_the_mixing(case: str, algorithm: Any, tmp_path: Path) -> None:
    """A rotational step that restored norms at once diverged: it and the mixing each corrected the same error."""
    place = Place(tmp_path, nodes=4, rounds=120, evaluate_every=120, checkpoint={}, algorithm=algorithm)
    first, last = metrics(run := place.simulate("run", optimizer=CASES[case]))
    assert last["test_loss"] < 0.9 * first["test_loss"]
    assert load_models(run, 4).std(0).max() < 0.2


@long
@pytest.mark.parametrize("case", CASES)
def test_a_node_comes_back(case: str, tmp_path: Path) -> None:
    clock = {"gradient_s": 1, "crashes": [{"node": 1, "from_s": 4.5, "until_s": 9.5, "rejoin": "neighbor"}]}
    place = Place(tmp_path, optimizer=CASES[case], transport={"survive": True}, rounds=24, checkpoint={}, clock=clock)
    first, *_, last = metrics(place.simulate("run"))
    assert last["test_loss"] < first["test_loss"]


def run_program(name: str, folder: Path, *launcher: str) -> None:
    command = [sys.executable, *launcher, "-m", "tests.optim.programs", name, str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stderr[-6000:]


@long
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_four_processes_that_resume_are_the_simulator(tmp_path: Path) -> None:
    run_program("ranks", tmp_path, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=4")
    for case, optimizer in CASES.items():
        place = Place(tmp_path, nodes=4, optimizer=optimizer)
        assert torch.equal(load_models(tmp_path / f"{case}-gossip", 4), load_models(place.simulate(case), 4)), case
        ddp = load_models(tmp_path / f"{case}-ddp", 4)
        assert (ddp == ddp[0]).all(), case
        reduced = load_models(place.simulate(f"{case}-reduced", algorithm="allreduce", rounds=7), 4)
        assert (ddp - reduced).abs().median() < 1e-4, case  # single signs depend on the order of sums


@long
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.skipif(not can_build(), reason="needs a C++ compiler and ninja")
def test_a_second_device_resumes_and_gives_the_models_of_the_cpu(tmp_path: Path) -> None:
    run_program("device", tmp_path)
    for case, optimizer in CASES.items():
        whole = load_models(tmp_path / f"{case}-whole")
        assert torch.equal(whole, load_models(tmp_path / f"{case}-stopped")), case
        assert (whole - load_models(Place(tmp_path, optimizer=optimizer).simulate(case))).abs().median() < 1e-4, case


@long
@pytest.mark.processes
def test_ranks_of_one_model_still_have_one_after_they_joined(tmp_path: Path) -> None:
    """A rank that has joined does not clip, so the whole state must be copied to it: Lookahead's inner one too."""
    run_program("join", tmp_path, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
    for case in CASES:
        assert (tmp_path / f"{case}-0").read_bytes() == (tmp_path / f"{case}-1").read_bytes(), case
