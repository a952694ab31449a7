"""What counts as another script, and which rank is refused for it."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from decentral.config import Transport
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.script_identity import compare_scripts, describe_script, describe_settings
from decentral.runtime.launch.rendezvous import admission
from decentral.runtime.launch.world import World
from decentral.runtime.model_structure import describe_layers


def test_comments_ranks_and_secrets_are_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(script := tmp_path / "train.py"), raising=False)
    digests = []
    for text in ("x = 'RATE', 'RANK'\n", "# new\r\n\r\nx = 'RATE', 'RANK'  \r\n", "y = 'RATE', 'RANK'\n"):
        script.write_bytes(text.encode())
        digests.append(describe_script())
    assert digests[0] == digests[1] != digests[2]
    for name in ("RATE", "RANK", "UNNAMED"):
        monkeypatch.setenv(name, "hidden")
    monkeypatch.setattr(sys, "argv", ["train.py", "--local-rank=3", "--hub-token", "hidden", "--lr", "2"])
    settings = describe_settings()
    assert [*settings] == ["the command line", "the digest of $RATE"]
    assert "hidden" not in str(settings)
    assert settings["the command line"].startswith("`--hub-token ")


def test_layers_differ_by_class_and_settings() -> None:
    layers = [nn.ReLU(), nn.Tanh(), nn.LeakyReLU(0.1), nn.LeakyReLU(0.2), nn.Linear(2, 3), nn.Linear(2, 3)]
    assert len({str(describe_layers(nn.Sequential(layer))) for layer in layers}) == len(layers) - 1


def compare(world: World, **changes: dict[str, str]) -> list[str]:
    """Return what all hosts are told."""
    first: Any = {"code": {"layer 1": "ReLU"}, "settings": {"the command line": "empty"}}
    compare_scripts(world, first | changes, first)
    return [event.line for event in world.open_announcements().pop_news().values()]


CHANGES = {"code": {"layer 1": "Tanh"}, "settings": {"the command line": "`--lr 2`"}}


@pytest.mark.parametrize(
    ("kind", "survive", "returns", "variable", "is_refused"),
    [
        ("code", True, False, "", True),
        ("code", True, True, "DECENTRAL_SECRET", True),
        ("code", True, True, "DECENTRAL_ALLOW_CHANGES", False),
        ("code", False, False, "", False),
        ("settings", True, False, "", False),
        ("settings", True, True, "", True),
        ("settings", True, True, "DECENTRAL_SECRET", False),
    ],
)
def test_a_difference_is_refused_or_told(
    kind: str, survive: bool, returns: bool, variable: str, is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DECENTRAL_SECRET", raising=False)
    if variable:
        monkeypatch.setenv(variable, "1" * 32)
    world = replace(World.single_rank(Transport(survive=survive)), rank=1, returns=returns)
    assert compare(world) == []
    if is_refused:
        with pytest.raises(ConfigError, match=r"node 1 was rejected: .* where node 0 has .*DECENTRAL_ALLOW_CHANGES=1"):
            compare(world, **{kind: CHANGES[kind]})
        assert len(compare(world)) == returns  # at the start, the job's end tells it
    else:
        (line,) = compare(world, **{kind: CHANGES[kind]})
        assert line.startswith(f"node 1 differs: {next(iter(CHANGES[kind]))} is ")


def test_a_setting_in_which_hosts_differ_from_the_start_keeps_none_from_coming_back() -> None:
    world = replace(World.single_rank(Transport(survive=True)), rank=1)
    told = compare(world, settings=CHANGES["settings"])
    assert compare(replace(world, returns=True), settings=CHANGES["settings"]) == told


def test_another_release_is_refused_and_all_are_told(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World.single_rank(Transport(survive=True))
    admission.admit(world.store, 0, [0], 7)
    monkeypatch.setattr(admission, "__version__", "9.9")
    with pytest.raises(
        ConfigError, match=r"node 1 was rejected: it has decentral 9\.9, where node 0 has 0\."
    ) as caught:
        admission.admit(world.store, 1, [0], 7)
    assert compare(world) == [str(caught.value)]
