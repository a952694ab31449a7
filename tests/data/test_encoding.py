"""The encoding of a table is saved with its model, applies to raw rows of any form, and leads back to the targets."""

import json
from dataclasses import replace

import numpy as np
import pandas
import pytest
import torch
from safetensors.torch import load_file

import decentral as api
from decentral.data.encoding import ColumnNotice
from decentral.experiment.results.recorded_encoding import save_encoding
from tests.cli.conftest import decentral  # noqa: F401
from tests.data.files import fault, load
from tests.experiment.notices import COLUMNS, TARGETS, ignore
from tests.support.combinations import for_each, for_each_row

RNG = np.random.default_rng(0)
TABLE = pandas.DataFrame(
    {
        "id": range(120),
        "age": RNG.integers(20, 80, 120),
        "pressure": RNG.normal(130, 15, 120).round(1),
        "town": np.resize(["north", "007", "süd"], 120),
        "smokes": np.resize(["TRUE", "FALSE"], 120),
    }
)
TABLE["label"] = np.where(TABLE.age + TABLE.pressure > 180, "ill", "well")
INPUTS = ["age", "pressure", "town", "smokes"]
SETTINGS = {"nodes": 2, "rounds": 40, "evaluate_every": 40, "model": "linear", "algorithm": "dsgd", "topology": "ring"}
ON_TRAINING = {"test_may_have": ["training-samples"]}


def load_recorded(folder, section):
    """Load data whose encoding has been through a run folder."""
    data = load(folder, section)
    save_encoding(folder, data.encoding)
    return replace(data, encoding=api.load_encoding(folder))


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    TABLE.to_csv(folder / "table.csv", index=False, sep=";", decimal=",", encoding="cp1250")
    with pytest.warns(ColumnNotice, match=r"table\.csv: "):
        return load_recorded(folder, {"name": "table.csv", "test": "table.csv", "encoding": "cp1250"})


@for_each(
    form=[
        lambda rows: rows,
        lambda rows: rows[INPUTS[::-1]],
        lambda rows: rows.rename(columns=str.upper),
        lambda rows: rows.assign(day=pandas.Timestamp(0), smokes=rows.smokes == "TRUE"),
        lambda rows: rows.astype({"town": "category", "age": "Int64"}),
        lambda rows: rows.astype(str),
        lambda rows: rows.to_dict("records"),
        lambda rows: rows.to_dict("list"),
        lambda rows: rows[INPUTS].to_numpy(),
        lambda rows: rows.drop(columns="label").to_numpy().tolist(),
    ]
)
def test_raw_rows_give_the_inputs_of_training(data, form):
    assert torch.equal(data.encoding.encode(form(TABLE)), data.train_inputs)


def test_one_row_is_enough(data, tmp_path):
    row = TABLE[1:2][INPUTS]
    row.to_csv(tmp_path / "a.csv", index=False)
    row.to_csv(tmp_path / "b.csv", index=False, sep=";", decimal=",")
    row.to_csv(tmp_path / "c.csv", index=False, header=False)
    row.to_parquet(tmp_path / "d.parquet")
    for rows in (*tmp_path.iterdir(), row.iloc[0], row.iloc[0].to_dict(), row.assign(town=7)):
        assert torch.equal(data.encoding.encode(rows), data.train_inputs[1:2]), rows


def test_a_new_file_is_read_as_the_table_was(data, tmp_path):
    """The file alone tells neither its code page nor whether 1.200 is a thousand."""
    (tmp_path / "new.csv").write_bytes("age;pressure;town;smokes\n40;1.200;süd;TRUE\n".encode("cp1250"))
    row = {"age": 40, "pressure": 1200, "town": "süd", "smokes": True}
    assert torch.equal(data.encoding.encode(tmp_path / "new.csv"), data.encoding.encode(row))


@ignore(COLUMNS)
def test_a_file_may_have_a_single_column(tmp_path):
    TABLE[["pressure", "label"]].to_csv(tmp_path / "table.csv", index=False)
    encoding = load_recorded(tmp_path, "table.csv").encoding
    (tmp_path / "new.csv").write_text("pressure\n120,5\n")
    assert torch.equal(encoding.encode(tmp_path / "new.csv"), encoding.encode({"pressure": [120.5]}))


def test_unseen_and_missing_values_keep_their_rows_and_are_reported(data):
    rows = [{"age": None, "pressure": 1, "town": "west", "smokes": "TRUE"}, {"pressure": 1, "town": "?", "smokes": 1}]
    with (
        pytest.warns(UserWarning, match="'town' has 'west'"),
        pytest.warns(UserWarning, match=r"age \(2\), town \(1\)"),
    ):
        inputs = data.encoding.encode(rows)
    assert inputs[:, 0].tolist() == [0, 0]
    assert torch.equal(inputs[0, 2:5], data.train_inputs[:, 2:5].amin(0))
    assert torch.equal(inputs[1, 2:], data.train_inputs[0, 2:])


@for_each_row(
    ("rows", "message"),
    [
        (TABLE[["age", "town"]], "lack the columns pressure, smokes; found age, town"),
        (TABLE[:2].assign(age=[1, "old"]), "column 'age' has 'old' in row 2, not a number"),
        (TABLE[:2].assign(age=[1, np.inf]), "column 'age' has infinity in row 2"),
        (np.zeros((2, 3)), "found 3 columns without names"),
        ({"age": [1, 2], "town": ["north"]}, "found columns of 1, 2 values"),
        ([], "found no rows"),
        (None, "required: the path of a table"),
    ],
)
def test_wrong_rows_are_refused(data, rows, message):
    assert message in fault(data.encoding.encode, rows)


@ignore(COLUMNS)
def test_images_and_classes_that_are_numbers(tmp_path):
    images, labels = RNG.integers(256, size=(8, 5, 6, 3), dtype=np.uint8), np.resize([-1, 4], 8)
    np.savez(tmp_path / "a.npz", x_train=images, y_train=labels, x_test=images[:2], y_test=labels[:2])
    data = load_recorded(tmp_path, "a.npz")
    assert torch.equal(data.encoding.encode(images), data.train_inputs)
    assert data.encoding.decode(torch.eye(2)).tolist() == [-1, 4]
    assert "found outputs of shape (3, 3); required: (rows, 2)" in fault(data.encoding.decode, torch.eye(3))


@ignore(COLUMNS, TARGETS)
def test_a_model_applies_to_raw_rows_without_its_table(tmp_path, monkeypatch, decentral):  # noqa: F811
    """That needs the means, deviations and categories in the run folder and in the exported file."""
    monkeypatch.chdir(tmp_path)
    TABLE.to_csv("table.csv", index=False)
    TABLE[:50].to_csv("test.csv", index=False)
    api.simulate(SETTINGS, data={"name": "table.csv", "test": "test.csv"}, out="run", **ON_TRAINING)
    (tmp_path / "table.csv").unlink()
    run = api.RunResult("run")
    assert (run.predict("test.csv") == TABLE.label[:50]).mean() == run.curves["accuracy"][-1] > 0.9

    assert decentral("export", "run").code == 0
    encoding, model = (
        api.load_encoding("model.safetensors"),
        torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(7, 2)),
    )
    model.load_state_dict(load_file("model.safetensors"))
    assert encoding == run.encoding
    assert encoding.decode(model(encoding.encode(TABLE))).tolist() == run.predict(TABLE).tolist()
    assert "holds no encoding" in fault(api.load_encoding, "run/models/node-0.safetensors")


def mean_error(outputs, targets):
    return (outputs - targets).abs().mean()


@pytest.mark.parametrize("unit", [1e-5, 1, 1e6])
@ignore(COLUMNS, TARGETS)
@pytest.mark.long_except("1000000.0")
def test_prices_are_learned_and_reported_in_their_units(tmp_path, unit):
    """Unscaled targets in the hundreds make training diverge at the default learning rate."""
    table = TABLE[["age"]].assign(price=unit * (3.3 * TABLE.age + 100 + RNG.normal(size=120)))
    table.to_csv(tmp_path / "table.csv", index=False)
    data = {"name": str(tmp_path / "table.csv"), "test": str(tmp_path / "table.csv"), "label": "price"}
    run = api.simulate(
        SETTINGS,
        data=data,
        model="mlp",
        metric={"name": f"{__name__}:mean_error", "better": "lower"},
        out=tmp_path / "run",
        **ON_TRAINING,
    )
    errors = run.predict(table) - table.price
    assert errors.std() < 0.2 * table.price.std()
    assert run.curves["test_loss"][-1] == pytest.approx((errors**2).mean() / 2, rel=1e-3)
    assert run.curves["metric"][-1] == pytest.approx(errors.abs().mean(), rel=1e-3)
    assert 0.3 < run.curves["loss"][-1] / run.curves["test_loss"][-1] < 30


@pytest.mark.filterwarnings("always")  # the commands share a process
@pytest.mark.parametrize("run", [["simulate"], pytest.param(["speedup", "--simulated"], marks=pytest.mark.long)])
def test_check_and_a_run_say_once_what_became_of_each_column(tmp_path, monkeypatch, decentral, run):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    TABLE.to_csv("table.csv", index=False)
    (tmp_path / "run.yaml").write_text(json.dumps(SETTINGS | {"data": "table.csv", "rounds": 1, "seeds": [0, 1]}))
    for command in (["check"], run):
        done = decentral(*command, "run.yaml")
        for line in ("id: not used", "age, pressure: numbers", "town: 3 categories", "label: the targets, 2 classes"):
            assert (done.out + done.err).count(f"table.csv: {line}") == 1, command
    columns = json.loads(decentral("check", "run.yaml", "--json").out)["table"]["columns"]
    assert [column["inputs"] for column in columns] == [0, 1, 1, 3, 2, 0]
    assert [column["kind"] for column in columns[::5]] == ["unused", "targets"]


@ignore(COLUMNS)
def test_true_and_false_are_returned_as_booleans(tmp_path):
    """As text they would equal no value of the table's DataFrame, and "False" would count as true."""
    TABLE.to_csv(tmp_path / "table.csv", index=False)
    encoding = load_recorded(tmp_path, {"name": "table.csv", "label": "smokes"}).encoding
    assert encoding.decode(torch.eye(2)).tolist() == [False, True]


def test_the_folder_of_a_comparison_leads_to_its_runs(tmp_path, decentral):  # noqa: F811
    (run := tmp_path / "both/00-dsgd-ring/seed-0").mkdir(parents=True)
    (run / "config.json").write_text("{}")
    for message in (decentral("export", "both").line, fault(api.load_encoding, "both")):
        assert message.endswith("give one of its runs, such as both/00-dsgd-ring/seed-0")


@ignore(COLUMNS)
def test_new_rows_with_a_number_that_can_be_read_in_two_ways_are_refused(tmp_path):
    TABLE[["age", "label"]].to_csv(tmp_path / "table.csv", index=False)
    (tmp_path / "new.csv").write_text('age,label\n"1,234",x\n')
    encoding = load_recorded(tmp_path, "table.csv").encoding
    for rows in (tmp_path / "new.csv", {"age": "1,234"}):
        assert "write 1234 or 1,2340" in fault(encoding.encode, rows)
    assert torch.equal(encoding.encode({"age": "1,2340"}), encoding.encode({"age": 1.234}))
