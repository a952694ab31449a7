"""A compressor that is one file and one line of the registry has options, and works wherever the others do."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from pydantic import TypeAdapter, ValidationError

from decentral.compression import Space, build_compressor
from decentral.config import compression as config
from decentral.config.registry import COMPRESSORS
from tests.compression.manual_example import SOURCE

PROGRAM = """
import pickle
import sys

from decentral.config.registry import COMPRESSORS

COMPRESSORS["random-sign"] = "random_sign:RandomSign"
from decentral.config.compression import Compression

assert "random_sign" not in sys.modules, "it would load torch"

import torch

import decentral
from decentral.compression import Space, build_compressor, to_section
from decentral.config.reference import build_reference

section = to_section({"name": "top-k", "k": 24, "values": {"name": "random-sign", "block": 8}})
assert pickle.loads(pickle.dumps(section)) == section == to_section(section.model_dump())
assert build_compressor(section, Space(100, torch.float32)).values.message_bytes == 3 * 4 + 3
    assert "- `block=64` (integer 1..65,536): Elements that share a scale." in build_reference()
algorithm = {"name": "dqsgd", "compression": {"name": "random-sign", "block": 4}}
decentral.simulate({"nodes": 2, "rounds": 2, "data": "digits", "model": "linear", "algorithm": algorithm}, out="run")
"""


def test_the_fields_of_a_registered_class_are_its_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "random_sign.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(COMPRESSORS, "random-sign", "random_sign:RandomSign")
    monkeypatch.setattr(config, "_DERIVED", ["random-sign"])
    read = TypeAdapter(config._one_of(config.Sign)).validate_python
    sections = read("random-sign"), read({"name": "random-sign", "block": 8})
    assert [build_compressor(section, Space(64, torch.float32)).message_bytes for section in sections] == [12, 40]
    for wrong in ({"block": 0}, {"blok": 8}, {"space": 3}):
        with pytest.raises(ValidationError):
            read({"name": "random-sign", **wrong})


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_the_manuals_example_is_configured_documented_and_trained_with(tmp_path: Path) -> None:
    (tmp_path / "random_sign.py").write_text(SOURCE)
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert '"block": 4' in "".join(file.read_text() for file in (tmp_path / "run").rglob("experiment.json"))
