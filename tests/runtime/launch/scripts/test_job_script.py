"""What the templates become: scripts whose every word arrives as it was meant, and manifests of the right kind."""

import os
import re
import shlex
import stat
import subprocess
from collections.abc import Mapping
from itertools import dropwhile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml
from torch.distributed.run import get_args_parser
from torch.distributed.run import run as run_torchrun

from decentral.config.shipped import find_shipped_folder
from decentral.errors import ConfigError
from decentral.runtime.launch.scripts.job_script import (
    LAUNCHERS,
    count_gpus,
    resolve_launcher,
    to_literal_yaml,
)
from tests.runtime.launch.scripts.conftest import get_environment
from tests.runtime.launch.scripts.rendering import (
    EXPERIMENT,
    HERE,
    ODD_FILE,
    ODD_OVERRIDES,
    calls,
    expanded,
    job,
    manifests,
    rendered,
    run,
    script_of,
    stubs,
)
from tests.support.combinations import for_each, for_each_row

TEMPLATES = sorted(path.name for path in (find_shipped_folder("launch") / "templates").iterdir())
PARTS = {"parts.j2", "sbatch.j2"}


@for_each(template=TEMPLATES)
def test_every_template_is_sound_and_used(template: str) -> None:
    assert get_environment().get_template(template)
    assert template in PARTS or any(template in launcher.files for launcher in LAUNCHERS.values())


@for_each_row("launcher", LAUNCHERS)
def test_every_script_is_one_that_bash_reads(tmp_path: Path, launcher: str) -> None:
    for hosts in (1, 2):
        script = script_of(launcher, rendered(tmp_path, launcher, ranks_per_host=4 // hosts))
        done = subprocess.run(["bash", "-n"], input=script, capture_output=True, text=True, timeout=20)
        assert (done.returncode, done.stderr) == (0, "")
        assert script.endswith("\n")


@for_each_row("launcher", LAUNCHERS)
def test_every_word_arrives_as_it_was_meant(tmp_path: Path, launcher: str) -> None:
    """File names and overrides are the user's: a space, a quote or a `$(...)` in them is a letter like any other."""
    made = job(tmp_path, launcher)
    called = calls(tmp_path, launcher, rendered(tmp_path, launcher))
    words = next(called[name] for name in ("torchrun", "mpirun", "srun") if name in called)
    train = words[words.index("train") :]
    overrides = [word for override in ODD_OVERRIDES for word in ("-s", override)]
    assert train == ["train", made.file, *overrides, "--out", "runs/a run", "--continue"]
    assert not (tmp_path / "pwned").exists()


def list_torchrun_words(tmp_path: Path, launcher: str, **more: Any) -> list[str]:
    """Return the arguments of torchrun when a script runs on the second host, or on the only one."""
    called = calls(tmp_path, launcher, rendered(tmp_path, launcher, **more))
    if "srun" in called:
        task = tmp_path / "task.sh"
        task.write_text(shlex.join(dropwhile(lambda word: word.startswith("--"), called["srun"])))
        said = tmp_path / "said"
        said.unlink(missing_ok=True)
        assert run(task, tmp_path / "bin", SLURM_NODEID="1").returncode == 0
        return said.read_text().removesuffix("\0\n").split("\0")[1:]
    return called["torchrun"]


@pytest.mark.parametrize("launcher", ["torchrun", "slurm-torchrun", "kubernetes", "skypilot"])
@pytest.mark.parametrize("hosts", [1, 2])
@pytest.mark.parametrize("survives", [False, True])
@pytest.mark.diagonal
def test_the_installed_torchrun_takes_each_script_as_a_static_rendezvous(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, launcher: str, hosts: int, survives: bool
) -> None:
    """c10d unpickles what anyone writes to its port, and stops all ranks when the first host is lost."""
    if launcher == "kubernetes":  # Kubeflow Trainer sets them
        monkeypatch.setenv("PET_MASTER_ADDR", "first-pod")
        monkeypatch.setenv("PET_MASTER_PORT", "29500")
    launched = Mock()
    monkeypatch.setattr("torch.distributed.run.elastic_launch", launched)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    words = list_torchrun_words(tmp_path, launcher, ranks_per_host=4 // hosts, survives=survives)
    run_torchrun(get_args_parser().parse_args(words))
    config = launched.call_args.kwargs["config"]
    assert (config.rdzv_backend, config.max_nodes, config.nproc_per_node) == ("static", hosts, 4 // hosts)
    assert launched.return_value.call_args.args[1:4] == ("-m", "decentral", "train")


def test_where_the_hosts_of_each_torchrun_meet(tmp_path: Path) -> None:
    def parse(launcher: str, **more: Any) -> tuple[str, int, int]:
        parsed = get_args_parser().parse_args(list_torchrun_words(tmp_path, launcher, **more))
        return parsed.master_addr, parsed.master_port, parsed.node_rank

    assert parse("torchrun") == ("first-host", 29400, 1)
    assert parse("torchrun", host_names=("n1", "n2")) == ("n1", 29400, 1)
    assert parse("torchrun", ranks_per_host=4)[0] == "127.0.0.1"
    assert parse("slurm-torchrun") == ("first-host", 23456, 1)
    assert parse("skypilot") == ("10.0.0.1", 29500, 1)


def test_torchrun_on_many_hosts_asks_for_the_first_and_for_the_number_of_each(tmp_path: Path) -> None:
    assert rendered(tmp_path, "torchrun").submit == "bash 'job torchrun.sh' FIRST_HOST NUMBER"
    programs = stubs(tmp_path / "bin")
    for arguments, advice in (((), "give the name of the first host"), (("a",), "give the number of this host")):
        done = run(tmp_path / "job torchrun.sh", programs, *arguments, DECENTRAL_SECRET="given")
        assert done.returncode != 0
        assert advice in done.stderr
    assert rendered(tmp_path, "torchrun", host_names=("a", "b")).submit == "bash 'job torchrun.sh' NUMBER"


SRUN_DIRECTIVES = {"nodes": "2", "ntasks": "4", "ntasks-per-node": "2", "cpus-per-task": "3", "signal": "USR1@120"}
# Any other signal makes torchrun kill its ranks after half a minute.
TORCHRUN_DIRECTIVES = {"nodes": "2", "ntasks": "2", "ntasks-per-node": "1", "cpus-per-task": "6", "signal": "TERM@120"}


@pytest.mark.parametrize(
    ("launcher", "expected"), [("slurm-srun", SRUN_DIRECTIVES), ("slurm-torchrun", TORCHRUN_DIRECTIVES)]
)
def test_what_is_asked_of_slurm(tmp_path: Path, launcher: str, expected: Mapping[str, str]) -> None:
    """Slurm reads `#SBATCH` lines only before the first command."""
    text = next(iter(rendered(tmp_path, launcher, partition="gpu,long", time="1-12:00:00").files.values()))
    head, _, body = text.partition("set -euo pipefail")
    found = dict(re.findall(r"^#SBATCH --([a-z-]+)=(.*)$", head, re.MULTILINE))
    assert expected.items() <= found.items()
    assert {"partition": "gpu,long", "time": "1-12:00:00"}.items() <= found.items()
    assert "#SBATCH --requeue\n" in head
    assert "#SBATCH" not in body
    assert text.startswith("#!/usr/bin/env bash\n")
    assert "partition" not in next(iter(rendered(tmp_path, launcher).files.values()))


@pytest.mark.parametrize("launcher", ["slurm-srun", "slurm-torchrun"])
def test_each_task_of_a_job_array_has_its_own_run_folder(
    tmp_path: Path, launcher: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "3")
    called = calls(tmp_path, launcher, rendered(tmp_path, launcher))
    assert called["srun"][-3:] == ["--out", "runs/a run-3", "--continue"]


@for_each_row(
    ("launcher", "gpu", "request_of_gpus"),
    [
        ("slurm-srun", "", "#SBATCH --gpus-per-node=2\n"),
        ("slurm-torchrun", "a100", "#SBATCH --gpus-per-node=a100:2\n"),
        ("kubernetes", "", "      limits:\n        nvidia.com/gpu: 2\n"),
        ("kubernetes-mpi", "", "                limits:\n                  nvidia.com/gpu: 2\n"),
        ("skypilot", "H100", '  accelerators: "H100:2"\n'),
    ],
)
def test_a_job_requests_a_gpu_for_each_rank(tmp_path: Path, launcher: str, gpu: str, request_of_gpus: str) -> None:
    on_gpus = rendered(tmp_path, launcher, gpus_per_host=count_gpus("auto", ranks_per_host=2), gpu=gpu)
    assert request_of_gpus in next(iter(on_gpus.files.values()))
    on_cpus = rendered(tmp_path, launcher, gpus_per_host=count_gpus("cpu", ranks_per_host=2))
    assert not re.search("gpus-per|nvidia|accelerators", next(iter(on_cpus.files.values())))


@for_each_row(
    ("more", "cpus"),
    [({}, 1), ({"workers": 2}, 3), ({"gpus_per_host": 2}, 4), ({"gpus_per_host": 2, "cpus_per_rank": 2}, 2)],
)
@for_each_row("launcher", [name for name, kind in LAUNCHERS.items() if "cpus_per_rank" in kind.takes])
def test_a_job_requests_cores_for_all_work_of_a_rank(
    tmp_path: Path, launcher: str, more: dict[str, Any], cpus: int
) -> None:
    """A rank on a GPU needs cores for its computing thread, NCCL's threads and its data workers."""
    gpu = {"gpu": "H100"} if launcher == "skypilot" and "gpus_per_host" in more else {}
    text = next(iter(rendered(tmp_path, launcher, threads=1, **more, **gpu).files.values()))
    ranks = 1 if launcher == "slurm-srun" else 2
    assert re.findall(r'(?:cpus-per-task=|cpus?: "?)(\d+)', text) == [str(ranks * cpus)]
    assert "export OMP_NUM_THREADS=1\n" in text


def test_a_device_with_a_number_needs_all_gpus_up_to_it() -> None:
    assert [count_gpus(device, ranks_per_host=4) for device in ("cuda", "cuda:0", "cuda:2")] == [4, 1, 3]


def test_a_train_job(tmp_path: Path) -> None:
    (document,) = manifests(rendered(tmp_path, "kubernetes"))
    assert (document["apiVersion"], document["kind"]) == ("trainer.kubeflow.org/v1alpha1", "TrainJob")
    assert document["metadata"]["name"] == "ring-1"
    trainer = document["spec"]["trainer"]
    assert document["spec"]["runtimeRef"] == {"name": "torch-distributed"}
    assert (trainer["numNodes"], trainer["numProcPerNode"]) == (2, 2)
    assert trainer["image"] == "registry.example.org/me/train:1"
    assert trainer["resourcesPerNode"]["requests"]["cpu"] == 6
    assert trainer["command"] == ["bash", "-c"]
    variable, secret = trainer["env"]
    assert secret["valueFrom"]["secretKeyRef"]["key"] == "secret"
    assert variable["name"] == "EXPERIMENT"
    assert expanded(variable["value"]) == EXPERIMENT


def test_a_train_job_brings_its_experiment(tmp_path: Path) -> None:
    calls(tmp_path, "kubernetes", rendered(tmp_path, "kubernetes"))
    assert (tmp_path / "ring-1.yaml").read_text() == EXPERIMENT


def test_an_mpi_job(tmp_path: Path) -> None:
    experiment, document = manifests(rendered(tmp_path, "kubernetes-mpi", claim="my-runs"))
    assert (experiment["apiVersion"], experiment["kind"]) == ("v1", "ConfigMap")
    assert experiment["data"] == {"experiment.yaml": EXPERIMENT}
    assert (document["apiVersion"], document["kind"]) == ("kubeflow.org/v2beta1", "MPIJob")
    spec = document["spec"]
    assert (spec["slotsPerWorker"], spec["mpiImplementation"]) == (2, "OpenMPI")
    replicas = spec["mpiReplicaSpecs"]
    assert {kind: replica["replicas"] for kind, replica in replicas.items()} == {"Launcher": 1, "Worker": 2}
    for replica in replicas.values():
        pod = replica["template"]["spec"]
        (container,) = pod["containers"]
        assert {volume["name"] for volume in pod["volumes"]} == {"experiment", "runs"}
        mounts = {mount["name"]: mount for mount in container["volumeMounts"]}
        assert mounts["experiment"]["mountPath"] == f"{tmp_path}/ring-1.yaml"
        assert mounts["experiment"]["subPath"] == "experiment.yaml"
        assert mounts["runs"]["mountPath"] == f"{tmp_path}/runs"
        assert pod["volumes"][0]["configMap"]["name"] == experiment["metadata"]["name"]
        assert pod["volumes"][1]["persistentVolumeClaim"]["claimName"] == "my-runs"
    assert replicas["Worker"]["template"]["spec"]["containers"][0]["args"][0].endswith(
        "exec /usr/sbin/sshd -De -o StrictModes=no\n"
    )


def test_a_sky_task(tmp_path: Path) -> None:
    result = rendered(tmp_path, "skypilot", image="me/train:1")
    (document,) = manifests(result)
    assert (document["name"], document["num_nodes"]) == ("ring-1", 2)
    assert document["resources"] == {"cpus": "6+", "image_id": "docker:me/train:1"}
    assert document["workdir"] == str(tmp_path)
    assert result.submit == "sky launch -c ring-1 'job skypilot.yaml'"
    with pytest.raises(ConfigError, match="the only folder that SkyPilot copies to its hosts"):
        rendered(tmp_path, "skypilot", file="../ring.yaml")


def test_open_mpi_runs_as_root_only_where_asked_or_needed(tmp_path: Path) -> None:
    setting = "export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1"
    assert setting not in script_of("mpirun", rendered(tmp_path, "mpirun"))
    assert setting in script_of("mpirun", rendered(tmp_path, "mpirun", as_root=True))
    assert setting in script_of("kubernetes-mpi", rendered(tmp_path, "kubernetes-mpi"))


def test_a_hostfile(tmp_path: Path) -> None:
    files = rendered(tmp_path, "mpirun", host_names=("n1", "n2")).files
    assert files["job mpirun.hostfile"] == "n1 slots=2\nn2 slots=2\n"
    assert rendered(tmp_path, "mpirun", ranks_per_host=4).files["job mpirun.hostfile"] == "localhost slots=4\n"
    assert "Put your hosts' names here" in rendered(tmp_path, "mpirun").files["job mpirun.hostfile"]


@pytest.mark.processes
@pytest.mark.skipif(not (HERE / "mpirun").exists(), reason="no mpirun beside this Python")
def test_the_installed_mpirun_knows_every_option_and_starts_all_ranks(tmp_path: Path) -> None:
    """A real mpirun, on a program in decentral's place that says which rank it is."""
    rendered(tmp_path, "mpirun", ranks_per_host=4, as_root=os.geteuid() == 0)
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin" / "decentral"
    program.write_text('#!/bin/sh\necho "$OMPI_COMM_WORLD_RANK of $OMPI_COMM_WORLD_SIZE, $OMP_NUM_THREADS, $1 $2"\n')
    program.chmod(stat.S_IRWXU)
    done = run(tmp_path / "job mpirun.sh", tmp_path / "bin")
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(done.stdout.splitlines()) == [f"{rank} of 4, 3, train {ODD_FILE}" for rank in range(4)]
    broken = tmp_path / "broken.sh"
    broken.write_text((tmp_path / "job mpirun.sh").read_text().replace("--bind-to", "--bynd-to"))
    assert "--bynd-to" in (refused := run(broken, tmp_path / "bin")).stderr
    assert refused.returncode != 0


@for_each_row(
    ("more", "told"),
    [
        ({"ranks_per_host": 3}, "4 nodes cannot be spread evenly at 3 ranks per host; use --ranks-per-host 2"),
        ({"ranks_per_host": 8}, "use --ranks-per-host 4"),
        ({"host_names": ("a", "b", "c")}, "--hosts names 3 hosts; 4 nodes at 2 ranks per host need 2"),
        ({"host_names": ("a", "b;c")}, "found 'b;c'; required: comma-separated host names"),
        ({"host_names": ("a", "-oProxyCommand=x")}, "required: comma-separated host names"),
        ({"overrides": ("x=a\nb",)}, "must be printable text on one line"),
        ({"file": "a\u2028b.yaml"}, "must be printable"),
        ({"setup": "a\tb"}, "must be printable"),
    ],
)
def test_what_has_no_safe_place_in_a_script_is_refused(tmp_path: Path, more: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError) as caught:
        job(tmp_path, **more)
    assert told in str(caught.value)


@for_each_row(
    ("launcher", "more", "told"),
    [
        ("torchrun", {"partition": "gpu"}, "does not support --partition; it is for slurm-srun, slurm-torchrun"),
        ("slurm-srun", {"image": "x"}, "does not support --image; it is for kubernetes, kubernetes-mpi, skypilot"),
        ("slurm-srun", {"time": "soon"}, "found 'soon'; required: a time in Slurm's format"),
        ("slurm-srun", {"partition": "a b"}, "found 'a b'; required: a partition"),
        ("slurm-srun", {"mem": "64 GB"}, "found '64 GB'; required: the memory of each host"),
        ("slurm-srun", {"cpus_per_rank": 2}, "found --cpus-per-rank 2 for `threads: 3`"),
        ("mpirun", {"account": "lab"}, "does not support --account; it is for slurm-srun, slurm-torchrun"),
        ("kubernetes", {"image": ""}, "needs --image: a container image"),
        ("kubernetes", {"image": "a b"}, "found 'a b'; required: a container image"),
        ("kubernetes", {"claim": "c"}, "does not support --claim; it is for kubernetes-mpi"),
        ("kubernetes", {"workdir": "relative"}, "an absolute path without spaces"),
        ("skypilot", {"gpus_per_host": 2}, "needs --gpu for an experiment on GPUs: a type of GPU"),
        ("slurm-srun", {"gpu": "a100"}, "--gpu a100 for an experiment on the CPU; set -s device=cuda"),
        ("kubernetes", {"gpu": "a100"}, "does not support --gpu; it is for slurm-srun, slurm-torchrun, skypilot"),
        ("skypilot", {"as_root": True}, "does not support --as-root; it is for mpirun, kubernetes-mpi"),
        ("skypilot", {"host_names": ("a", "b")}, "does not support --hosts; it is for torchrun, mpirun"),
    ],
)
def test_an_option_that_would_be_ignored_is_refused(
    tmp_path: Path, launcher: str, more: dict[str, Any], told: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        rendered(tmp_path, launcher, **more)
    assert told in str(caught.value)


def test_names_of_launchers() -> None:
    assert resolve_launcher("slurm") == "slurm-torchrun"
    assert resolve_launcher("mpirun") == "mpirun"
    with pytest.raises(ConfigError, match="--with mpiron: no such launcher; did you mean 'mpirun'"):
        resolve_launcher("mpiron")


@for_each_row(
    ("name", "label"),
    [("Ring_1.b", "ring-1-b"), ("8nodes", "run-8nodes"), ("a" * 64, "a" * 50), ("a" * 49 + "-b", "a" * 49)],
)
def test_a_name_in_kubernetes_form(tmp_path: Path, name: str, label: str) -> None:
    assert job(tmp_path, name=name).label == label


@for_each(text=[EXPERIMENT, "a", "", " a\n", "a\n\n", "a: 'é' # 😀\n", "tab\t\n", "\u2028"])
def test_a_text_survives_yaml(text: str) -> None:
    indented = "x:\n  y: " + to_literal_yaml(text).replace("\n", "\n    ") + "\n"
    assert yaml.safe_load(indented) == {"x": {"y": text}}


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_script_makes_a_new_secret_unless_one_is_given(tmp_path: Path, launcher: str) -> None:
    script, programs = tmp_path / "job.sh", stubs(tmp_path / "bin")
    script.write_text(script_of(launcher, rendered(tmp_path, launcher, ranks_per_host=4)))
    for program in programs.iterdir():
        program.write_text('#!/bin/sh\necho "$DECENTRAL_SECRET $*"\n')
    told = dict.fromkeys(
        ("EXPERIMENT", "SLURM_JOB_NODELIST", "SLURM_JOB_ID", "SKYPILOT_NODE_IPS", "SKYPILOT_NODE_RANK"), "1"
    )
    (programs / "scontrol").write_text("#!/bin/sh\necho first-host\n")
    lines = [run(script, programs, DECENTRAL_SECRET=given, **told).stdout for given in ("", "", "given")]
    first, second, third = (line.split(" ")[0] for line in lines)
    assert (len(first), lines[0].count(first), third) == (64, 1, "given")
    assert first != second
