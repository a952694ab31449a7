"""A column in other units at one site gets a warning; ordinary differences between sites get none."""

import warnings
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import ArrayLike
from sklearn import datasets

from decentral.data.encoding import UnitWarning
from tests.data.site_tables import meet, open_sites, write_sites
from tests.experiment.notices import COLUMNS, ignore


def write_columns(folder: Path, inputs: Sequence[ArrayLike], labels: Sequence[ArrayLike] = ()) -> None:
    """Write the inputs `(N,)` or `(N, k)` of three sites; by default all have the same two classes."""
    sites = []
    for site, values in enumerate(inputs):
        rows = np.reshape(values, (len(values), -1))
        classes = labels[site] if labels else np.arange(len(rows)) % 2
        columns = [{f"x{index}": value for index, value in enumerate(row)} for row in rows]
        sites.append([row | {"label": f"class {label}"} for row, label in zip(columns, classes, strict=True)])
    write_sites(folder, sites)


def list_warnings(folder: Path) -> list[str]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        open_sites(folder).load_all()
    return [str(warning.message) for warning in caught if warning.category is UnitWarning]


@pytest.mark.parametrize(
    ("mean", "deviation", "factor", "offset"),
    [
        pytest.param(3200, 600, 1e-3, 0, id="grams and kilograms"),
        pytest.param(1.7, 0.1, 100, 0, id="meters and centimeters"),
        pytest.param(5.5, 1.5, 18, 0, id="mmol/l and mg/dl"),
        pytest.param(72, 12, 2.2046, 0, id="kilograms and pounds"),
        pytest.param(37, 0.6, 1.8, 32, id="Celsius and Fahrenheit"),
        pytest.param(0, 1, 1000, 0, id="around zero"),
    ],
)
def test_another_unit_is_reported_with_column_and_nodes(tmp_path, mean, deviation, factor, offset):
    values = np.random.default_rng(0).normal(mean, deviation, (3, 200))
    values[1] = values[1] * factor + offset
    write_columns(tmp_path, values)
    (warning,) = list_warnings(tmp_path)
    assert "column 'x0' has mean " in warning
    assert "at node 1, but " in warning


@ignore(COLUMNS)
def test_each_site_warns_though_it_reads_its_own_file_only(tmp_path):
    values = np.random.default_rng(0).normal(3200, 600, (3, 50))
    write_columns(tmp_path, values / [[1], [1], [1000]])
    with pytest.warns(
        UnitWarning, match=r"'x0' has mean 3\.\d+ and standard deviation 0\.\d+ at node 2, but 3,\d+ "
    ) as caught:
        meet(open_sites(tmp_path))
    assert sum(warning.category is UnitWarning for warning in caught) == 3


def test_many_columns_in_other_units_take_few_lines(tmp_path):
    values = np.random.default_rng(0).normal(5, 1, (3, 50, 9))
    values[0] *= 1000
    write_columns(tmp_path, values)
    *first, last = list_warnings(tmp_path)
    assert len(first) == 3
    assert "x3, x4, x5, x6, x7, x8 may differ too" in last


def test_sites_that_differ_by_themselves_get_no_warning(tmp_path):
    rng = np.random.default_rng(0)
    columns = [
        [rng.normal(mean, deviation, 300) for mean, deviation in ((9, 4), (45, 15), (80, 6))],  # ages
        [rng.lognormal(mean, 1.2, 300) for mean in (9, 10, 10.5)],  # incomes
        [rng.normal(year, 1, 300) for year in (1995, 2010, 2024)],
        [rng.random(300) < share for share in (0.01, 0.1, 0.6)],
        [(rng.random(300) < share) * rng.lognormal(8, 1, 300) for share in (0.01, 0.05, 0.5)],
        [np.zeros(300), np.full(300, 7.3), rng.normal(500, 50, 300)],
    ]
    write_columns(tmp_path, np.transpose(np.array(columns, float), (1, 2, 0)))
    assert not list_warnings(tmp_path)


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer"])
@pytest.mark.long_except("iris", "wine")
def test_skewed_labels_get_no_warning(tmp_path, name):
    inputs, labels = getattr(datasets, f"load_{name}")(return_X_y=True)
    shards = np.array_split(np.argsort(labels, kind="stable"), 3)
    write_columns(tmp_path, [inputs[shard] for shard in shards], [labels[shard] for shard in shards])
    assert not list_warnings(tmp_path)
