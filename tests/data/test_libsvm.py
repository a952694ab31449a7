"""Files of LIBSVM, as the collection publishes them and as people save them again."""

import bz2
import gzip
import lzma
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from decentral.config.loading import validate_sections
from decentral.data.readers import libsvm
from decentral.errors import ConfigError
from decentral.experiment.tasks.task import build_task
from tests.data.files import load
from tests.support.combinations import for_each_row

TEXT = "{1} 1:0.5 4:2 \n{0} 2:-1e-1 \n{0}\n{1} 1:1 2:1 3:1 \n"
INPUTS = torch.tensor([[0.5, 0, 0, 2], [0, -0.1, 0, 0], [0, 0, 0, 0], [1, 1, 1, 0]], dtype=torch.float64)
SIGNED = TEXT.format("-1", "+1")


@pytest.mark.parametrize(
    ("text", "save"),
    [
        (SIGNED, str.encode),
        (TEXT.format(0, 1), str.encode),
        (TEXT.format(1, 2), str.encode),
        (TEXT.format("-1.000000", "1.000000"), str.encode),
        (SIGNED, lambda text: bz2.compress(text.encode())),
        (SIGNED, lambda text: gzip.compress(text.encode())),
        (SIGNED, lambda text: lzma.compress(text.encode())),
        (SIGNED.replace("\n", "\r\n"), lambda text: text.encode("utf-8-sig")),
        (SIGNED.replace("\n", "\r\n"), lambda text: text.encode("utf-16")),
        (f"# made by hand\n\n{SIGNED.strip()} # the last 9:1", str.encode),
        ("+1 0:0.5 3:2\n-1 1:-0.1\n-1\n+1\t0:1\t1:1\t2:1\n", str.encode),
    ],
    ids=["signs", "0 1", "1 2", "floats", "bz2", "gz", "xz", "Windows", "UTF-16", "comments", "from 0"],
)
def test_samples_are_read_right(
    text: str, save: Callable[[str], bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libsvm, "CHUNK_LINES", 3)
    (tmp_path / "train").write_bytes(save(text))
    data = load(tmp_path, {"name": "libsvm", "file": "train", "test_fraction": 0})
    assert torch.equal(data.tensors[0], INPUTS)
    assert (data.tensors[1].tolist(), data.classes) == ([1, 0, 0, 1], 2)
    assert torch.equal(data.tensors[2], INPUTS)


@for_each_row(("test", "expected"), [("+1 2:3\n", [0, 3, 0, 0]), ("+1 5:3\n", [0, 0, 0, 0, 3])])
def test_both_files_get_the_columns_and_classes_of_either(test: str, expected: list[int], tmp_path: Path) -> None:
    (tmp_path / "train").write_text(SIGNED)
    (tmp_path / f"test{len(expected)}").write_text(test)
    data = load(tmp_path, {"name": "libsvm", "file": "train", "test": f"test{len(expected)}"})
    assert (data.tensors[2].tolist(), data.tensors[3].tolist()) == ([expected], [1])
    assert torch.equal(data.tensors[0][:, :4], INPUTS)


def test_fractions_are_numbers_to_predict_and_a_share_can_be_held_out(tmp_path: Path) -> None:
    (tmp_path / "train").write_text("".join(f"{row + 0.5} 1:{row}\n" for row in range(10)))
    data = load(tmp_path, {"name": "libsvm", "file": "train", "test_fraction": 0.3})
    inputs, targets, test_inputs, test_targets = data.tensors
    assert (data.classes, len(inputs), len(test_inputs)) == (None, 7, 3)
    assert torch.equal(torch.cat([inputs, test_inputs])[:, 0] + 0.5, torch.cat([targets, test_targets]))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"+1 1:1\n" * 1000 + b"-1 900000000:1\n", r"1,001 samples of 900,000,000 features take 7,207.2 GB"),
        (b"+1 1:1\n\n-1 3:1 2:1\n+1 4:1\n", "train:3: found '-1 3:1 2:1'"),
        (b"+1 1:1\n-1 2:nan\n", "train:2: found '-1 2:nan'"),
        (b"a,b,label\n1,2,0\n", "train:1: found 'a,b,label'"),
        (b"1,3 1:1\n", "train:1: found '1,3 1:1'"),
        (b"\n# nothing\n", "has no sample"),
        (bz2.compress(SIGNED.encode())[:-9], "it is damaged"),
    ],
    ids=["too large", "falling", "nan", "table", "several labels", "empty", "cut short"],
)
def test_a_faulty_file_is_refused(content: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / "train").write_bytes(content)
    with pytest.raises(ConfigError, match=message):
        load(tmp_path, {"name": "libsvm", "file": "train"})


def test_a_label_of_the_test_file_alone_is_refused(tmp_path: Path) -> None:
    (tmp_path / "train").write_text(SIGNED)
    (tmp_path / "test").write_text("0 1:1\n")
    data = {"name": "libsvm", "file": tmp_path / "train", "test": tmp_path / "test"}
    with pytest.raises(ConfigError, match="have a class that no training sample has, such as '0'"):
        build_task(validate_sections(data=data), 0)


def test_without_a_test_file_samples_are_held_out(tmp_path: Path) -> None:
    """Scored on its training samples, a model can reach 100 % on noise."""
    (tmp_path / "train").write_text("".join(f"{row % 2} 1:{row}\n" for row in range(100)))
    inputs, _, test_inputs, test_targets = load(tmp_path, {"name": "libsvm", "file": "train"}).tensors
    assert sorted(torch.cat([inputs, test_inputs]).flatten().tolist()) == list(range(100))
    assert test_targets.bincount().tolist() == [10, 10]
    asked = validate_sections(data={"name": "libsvm", "file": tmp_path / "train", "test_fraction": 0})
    assert len(build_task(asked, 0).data.test_targets) == 100
    (tmp_path / "two").write_text("0 1:1\n1 1:2\n")
    with pytest.raises(ConfigError, match="too few samples of each label to hold out any"):
        load(tmp_path, {"name": "libsvm", "file": "two"})


@for_each_row("name", ["./a9a", "a9a.txt", "a9a.bz2"])
def test_a_path_alone_is_answered_with_the_section_to_write(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(SIGNED)
    with pytest.raises(ConfigError, match=f"write data: {{name: libsvm, file: {name}}}"):
        load(tmp_path, name)
