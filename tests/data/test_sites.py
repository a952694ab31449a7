"""Sites with their own tables agree on the encoding that one table of all their rows would have, and send no row."""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decentral.config import TableFile
from decentral.data.encoding import ColumnNotice
from decentral.errors import ConfigError
from tests.data.site_tables import draw_rows, draw_sites, meet, open_sites, write_rows, write_sites
from tests.experiment.notices import COLUMNS, LACKING_CLASS, ignore
from tests.support.combinations import for_each_row

pytestmark = ignore(COLUMNS, LACKING_CLASS)


def test_scales_are_those_of_all_training_rows(tmp_path: Path) -> None:
    sites = draw_sites()
    for row in sites[1]:
        row["dose"] = ""
    sites[0][3]["age"] = sites[2][4]["town"] = "NA"
    write_sites(tmp_path, sites)
    write_rows(tmp_path / "test.csv", draw_rows(0, 6))
    data = open_sites(tmp_path, missing="fill", test="test.csv").load_all()
    rows = [row for site in sites for row in site]
    numbers = np.array([[np.nan if isinstance(row[key], str) else row[key] for key in ("age", "dose")] for row in rows])
    numbers = np.where(np.isnan(numbers), np.nanmean(numbers, axis=0), numbers)
    towns = [[row["town"].replace("NA", "north") == town for town in ("north", "south", "west")] for row in rows]
    raw = np.column_stack([numbers[:, 0], towns, numbers[:, 1]])
    np.testing.assert_allclose(data.tensors[0], (raw - raw.mean(axis=0)) / raw.std(axis=0), atol=1e-7)
    assert data.tensors[1].tolist() == [["ill", "odd", "well"].index(row["label"]) for row in rows]


def test_a_site_holds_its_own_rows_with_the_bits_of_a_simulation_and_sends_none(tmp_path: Path) -> None:
    write_sites(tmp_path)
    with pytest.warns(ColumnNotice, match=r"node \d has no row of class odd"):
        whole = open_sites(tmp_path).load_all()
    held, sent = meet(open_sites(tmp_path))
    assert whole.shards is not None
    for node, data in enumerate(held):
        assert (data.encoding, data.checksum) == (whole.encoding, whole.checksum)
        assert [len(shard) for shard in data.shards] == [48, 24, 16]
        assert torch.equal(data.train_inputs, whole.train_inputs[whole.shards[node]])
        assert torch.equal(data.test_targets, whole.select_site(node).tensors[3])
    numbers = np.array(re.findall(r"\d+\.\d+", sent), float)
    values = np.array([row[key] for site in draw_sites() for row in site for key in ("age", "dose")])
    assert len(numbers) == 3 * 2 * 2  # a sum and the squares, for two columns at three sites
    assert not np.isclose(numbers[:, None], values, rtol=0, atol=1e-4).any()
    assert not re.search(r"P\d-", sent)


def test_the_form_of_a_file_changes_nothing(tmp_path: Path) -> None:
    write_sites(tmp_path, sites := draw_sites())
    plain = open_sites(tmp_path).load_all()
    other = [{key.title(): str(row[key]).upper().replace(".", ",") for key in reversed(row)} for row in sites[1]]
    write_rows(tmp_path / "site-1.csv", [row | {"Remark": "secret"} for row in other], ";")
    assert all(map(torch.equal, plain.tensors, open_sites(tmp_path, exclude=["remark"]).load_all().tensors))
    assert "secret" not in meet(open_sites(tmp_path, exclude=["remark"]))[1]


@for_each_row(
    ("labels", "classes"),
    [
        ([[10, 2], [2, -1], ["2.0", "10.0"]], [-1, 2, 10]),
        ([[1, 2], [1, 2], [1, "many"]], ["1", "2", "many"]),
        ([[100, 250], [123.5, 200], [300, 400]], None),
    ],
)
def test_sites_agree_on_the_kind_of_targets(tmp_path: Path, labels: list[list[Any]], classes: Any) -> None:
    sites = [
        [row | {"label": own[k % 2]} for k, row in enumerate(rows)]
        for rows, own in zip(draw_sites(), labels, strict=True)
    ]
    write_sites(tmp_path, sites)
    held, sent = meet(open_sites(tmp_path))
    assert [data.encoding.classes for data in held] == [classes] * 3
    if classes is None:
        targets = torch.cat([data.train_targets for data in held])
        assert [targets.mean().item(), targets.std(correction=0).item()] == pytest.approx([0, 1])
        assert '"250"' not in sent


def change(**cells: Any) -> Any:
    return lambda rows: [{key: value for key, value in (row | cells).items() if value is not None} for row in rows]


@pytest.mark.parametrize(
    ("spoil", "own", "others"),
    [
        (None, "site-1.csv: no such file", "node 1 has no file site-1.csv"),
        (change(age=None), "node 1 has no column 'age', which node 0 has.*exclude: \\[age\\]", None),
        (change(age=None, agee=1), "did you mean 'agee'", None),
        (change(town=7), "'town' has numbers at node 1 and text at node 0", None),
        (change(label=None, y="ill"), "the targets are 'label' at node 0 and 'y' at node 1", None),
        (change(age=""), "'age' has no value in line 2", "node 1 cannot use its site-1.csv"),
        (lambda rows: [rows[0] | {"age": "secret"}, *rows[1:]], "secret", "node 1 cannot use"),
        (lambda rows: [row | {"town": f"secret {row['age']}"} for row in rows], "secret", "node 1 cannot use"),
        (lambda rows: [row | {"label": f"secret {row['age']}"} for row in rows], "too many", "node 1 cannot use"),
        (lambda rows: rows[:2], "2 rows for training and 0 for testing", "node 1 cannot use"),
    ],
)
def test_a_fault_at_one_site_ends_all(tmp_path: Path, spoil: Any, own: str, others: str | None) -> None:
    write_sites(tmp_path)
    (tmp_path / "site-1.csv").unlink()
    if spoil is not None:
        write_rows(tmp_path / "site-1.csv", spoil(draw_sites()[1]))
    errors, sent = meet(open_sites(tmp_path))
    for error, expected in zip(errors, (others or own, own, others or own), strict=True):
        assert isinstance(error, ConfigError)
        assert re.search(expected, str(error))
    assert "secret" not in sent


def test_a_misspelled_exclude_is_refused_before_sums_are_sent(tmp_path: Path) -> None:
    write_sites(tmp_path)
    errors, sent = meet(open_sites(tmp_path, exclude=["twon"]))
    assert all("no node has a column 'twon'" in str(error) for error in errors)
    assert "north" not in sent


def test_the_sums_of_two_values_are_not_sent(tmp_path: Path) -> None:
    sites = draw_sites()
    sites[2] = sites[2][:2] + change(age="")(sites[2][2:])
    write_sites(tmp_path, sites)
    assert json.dumps({"count": 0, "sums": []}, separators=",:")[:-1] in meet(open_sites(tmp_path, missing="fill"))[1]


@pytest.mark.parametrize("shape", [(5,), (64,), (4, 4, 3)])
def test_arrays_get_the_scales_of_one_file(tmp_path: Path, shape: tuple[int, ...]) -> None:
    from decentral.data.loading import load_data

    images, labels = np.random.default_rng(0).integers(0, 256, (30, *shape), np.uint8), np.arange(30) % 2
    tested: dict[str, Any] = {"x_test": 255 - images[:4], "y_test": labels[:4]}
    np.savez(tmp_path / "all.npz", x_train=images, y_train=labels, **tested)
    for site, part in enumerate(np.split(np.arange(30), [15, 24])):
        np.savez(tmp_path / f"{site}.npz", x_train=images[part], y_train=labels[part], **tested)
    whole = load_data(TableFile(name="all.npz"), 3, 0, tmp_path, torch.float64)
    torch.testing.assert_close(open_sites(tmp_path, name="{node}.npz").load_all().train_inputs, whole.train_inputs)


def test_a_class_that_one_site_spells_in_two_ways(tmp_path: Path) -> None:
    sites = draw_sites()
    sites[1][0]["label"] = "ILL"
    write_sites(tmp_path, sites)
    with pytest.raises(ConfigError, match="found 'ILL' and 'ill' in column 'label'; set `spellings: merge`"):
        open_sites(tmp_path).load_all()
    assert open_sites(tmp_path, spellings="merge").load_all().class_names == ["ill", "odd", "well"]
