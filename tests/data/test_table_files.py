"""A table becomes samples: the column with the targets, the inputs among the others, and a part for testing."""

import json
import warnings

import numpy as np
import pandas
import pytest
import torch

from decentral.errors import Notice
from tests.data.files import fault, load
from tests.experiment.notices import COLUMNS, ignore
from tests.support.combinations import for_each_row

ROWS = 60


def build_table():
    rng = np.random.default_rng(0)
    numbers = {"height": rng.normal(170, 10, ROWS), "year": 2000 + rng.integers(20, size=ROWS)}
    color = np.array(["red", "blue", "green"])[np.arange(ROWS) % 3]
    return pandas.DataFrame({**numbers, "color": color, "kind": np.array(["u", "v"])[rng.integers(2, size=ROWS)]})


def load_table(tmp_path, table, expected_notice=None, **options):
    targets = options.pop("targets", None)
    table.to_csv(tmp_path / "table.csv", index=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        data = load(tmp_path, {"name": "table.csv", **options}, targets=targets)
    assert expected_notice is None or expected_notice in [str(each.message) for each in caught]
    return data


def refuse(tmp_path, table, **options):
    return fault(load_table, tmp_path, table, **options)


def test_columns_become_standardized_inputs(tmp_path):
    data = load_table(tmp_path, build_table(), label="kind")
    assert (data.sample_shape, data.classes, data.class_names) == ((5,), 2, ["u", "v"])  # two numbers and three colors
    torch.testing.assert_close(data.train_inputs.mean(0), torch.zeros(5).double(), rtol=0, atol=1e-12)
    torch.testing.assert_close(data.train_inputs.std(0, correction=0), torch.ones(5).double())
    assert set(data.versions) == {"table.csv"}


def test_the_test_part_has_the_same_share_of_each_class(tmp_path):
    table = build_table()
    table["kind"] = np.repeat(["u", "v", "w"], [30, 20, 10])
    data = load_table(tmp_path, table, label="kind", test_fraction=0.3)
    assert torch.bincount(data.test_targets).tolist() == [9, 6, 3]
    again = load_table(tmp_path, table, label="kind", test_fraction=0.3)
    assert torch.equal(data.test_inputs, again.test_inputs)


@for_each_row("name", ["label", "Target", "class", "Y"])
def test_the_usual_names_of_targets_are_taken_and_told(tmp_path, name):
    table = build_table().rename(columns={"kind": name})
    assert load_table(tmp_path, table, f"table.csv: {name}: the targets, 2 classes (u, v)").classes == 2


def test_columns_that_number_the_rows_are_no_inputs(tmp_path):
    """A table that is sorted by class would otherwise tell the class by the number."""
    table = build_table().sort_values("kind")
    numbers = np.random.default_rng(0).permutation(10**6)[:ROWS]
    for name, values in (
        ("PassengerId", range(1, ROWS + 1)),
        ("", range(ROWS)),
        ("Unnamed: 0", range(ROWS)),
        ("id", numbers),
        ("patient_id", [f"p{number}" for number in numbers]),
        ("Nummer", range(1, ROWS + 1)),
        ("shuffled", numbers.argsort()),
        ("saved by NumPy", np.arange(ROWS, dtype=float)),
    ):
        numbered = table.copy()
        numbered.insert(0, name, values)
        notice = f"table.csv: {name or 'the unnamed column'}: not used (it numbers or names the rows)"
        assert load_table(tmp_path, numbered, notice, label="kind").sample_shape == (5,)


@for_each_row(
    ("values", "targets", "classes", "names"),
    [
        ([-1, 1], None, 2, ["-1", "1"]),
        ([1, 2, 3], None, 3, ["1", "2", "3"]),
        ([3, 5, 8], None, 3, ["3", "5", "8"]),
        ([1.0, 2.0], "classes", 2, ["1", "2"]),
        ([1.5, 2.25], None, None, None),
        ([1, 2], "numbers", None, None),
    ],
)
def test_targets_are_read_as_classes_or_numbers(tmp_path, values, targets, classes, names):
    table = build_table()
    table["kind"] = np.resize(values, ROWS)
    data = load_table(tmp_path, table, label="kind", targets=targets)
    assert (data.classes, data.class_names) == (classes, names)
    expected = range(classes) if classes else values
    assert sorted({*data.train_targets.tolist(), *data.test_targets.tolist()}) == list(expected)


def test_a_class_for_each_row_is_refused(tmp_path):
    table = build_table()
    table["kind"] = 100_000 + np.arange(ROWS)
    assert "each of its 60 rows has a class of its own; set targets: numbers" in refuse(tmp_path, table, label="kind")


def test_a_second_file_has_the_test_samples(tmp_path):
    table = build_table()
    table[::-1][["kind", "color", "year", "height"]].to_csv(tmp_path / "test.csv", index=False)
    data = load_table(tmp_path, table, label="kind", test="test.csv")
    assert torch.equal(data.train_inputs, data.test_inputs.flip(0))
    assert set(data.versions) == {"table.csv", "test.csv"}
    table.drop(columns="kind").to_csv(tmp_path / "test.csv", index=False)
    text = refuse(tmp_path, table, label="kind", test="test.csv")
    assert text == (
        "the test samples of table.csv have no column 'kind'; found height, year, color; give them the columns of the "
        "training rows, or remove `test` to hold out some of these"
    )


def test_missing_and_wrong_values_are_named_by_row_and_column(tmp_path):
    table = build_table()
    table.loc[[3, 5], "height"] = np.nan
    text = refuse(tmp_path, table, label="kind")
    assert "column 'height' has no value in line 5 (2 rows lack it); set `missing: drop`" in text
    assert load_table(tmp_path, table, label="kind", exclude=["height"]).sample_shape == (4,)
    table["height"] = [np.inf, *range(1, ROWS)]
    assert "column 'height' has infinity in line 2" in refuse(tmp_path, table, label="kind")
    table["height"] = ["tall", *map(str, range(1, ROWS))]
    assert "column 'height' has 'tall' in line 2, not a number" in refuse(tmp_path, table, label="kind")
    table["height"] = [f"person {number}" for number in range(ROWS)]
    text = refuse(tmp_path, table, label="kind")
    assert "60 different strings in 60 rows, such as 'person 0', too many for inputs; set `exclude: [height]`" in text


@for_each_row(
    ("options", "message"),
    [
        ({}, "no column is called label, target, class, y; set label to one of height, year, color, kind"),
        ({"label": "kin"}, "no column 'kin' for label; did you mean 'kind'?"),
        ({"label": "kind", "exclude": ["x"]}, "no column 'x' for exclude; found height"),
        ({"label": "kind", "exclude": ["height", "year", "color"]}, "found no column beside 'kind'"),
        ({"label": "kind", "targets": "numbers"}, "found numbers, but the targets are text"),
        ({"label": "height", "targets": "classes"}, "found classes, but the file has"),
        ({"label": "kind", "size": 8}, "table.csv has no images; remove size"),
        ({"label": "kind", "test": "none.csv"}, "none.csv: no such file"),
        ({"label": "kind", "test": "table.csv", "test_fraction": 0.1}, "remove test_fraction"),
    ],
)
def test_wrong_options_are_refused(tmp_path, options, message):
    assert message in refuse(tmp_path, build_table(), **options)


@ignore(COLUMNS)
def test_columns_without_names_have_numbers(tmp_path):
    build_table().to_csv(tmp_path / "iris.data", index=False, header=False)
    assert "set label to the number of one: 0 (" in fault(load, tmp_path, "iris.data")
    for label in (3, -1, "3"):
        assert load(tmp_path, {"name": "iris.data", "label": label}).sample_shape == (5,)


def test_pixels_in_columns_have_one_scale(tmp_path):
    """A pixel that is hardly ever set would otherwise become a huge number."""
    pixels = np.zeros((40, 64), int)
    pixels[:, 3], pixels[:20, 5] = 9, 9
    table = pandas.DataFrame(pixels).assign(label=np.arange(40) % 2)
    inputs = load_table(tmp_path, table).train_inputs
    assert inputs.unique().numel() == 2
    torch.testing.assert_close(inputs.mean(), torch.zeros(()).double(), rtol=0, atol=1e-12)


def test_an_empty_column_is_not_used(tmp_path):
    table = build_table().assign(**{"Unnamed: 9": np.nan})
    assert load_table(tmp_path, table, "table.csv: Unnamed: 9: not used (it is empty)", label="kind").sample_shape == (
        5,
    )


@ignore(COLUMNS)
def test_parquet_is_read_like_text(tmp_path):
    table = build_table()
    table.index = table.index[::-1]
    table.to_parquet(tmp_path / "table.parquet")
    text, binary = load_table(tmp_path, table, label="kind"), load(tmp_path, {"name": "table.parquet", "label": "kind"})
    torch.testing.assert_close(binary.train_inputs, text.train_inputs)
    assert torch.equal(binary.test_targets, text.test_targets)
    (tmp_path / "table.parquet").write_bytes(b"PAR1 no more")
    assert "expected a Parquet file" in fault(load, tmp_path, {"name": "table.parquet", "label": "kind"})


GREY = np.random.default_rng(0).integers(256, size=(20, 8, 6), dtype=np.uint8)
CLASSES = np.arange(20) % 4


@pytest.mark.parametrize(
    ("arrays", "shape", "tests"),
    [
        ({"x_train": GREY, "y_train": CLASSES, "x_test": GREY[:4], "y_test": CLASSES[:4]}, (1, 8, 6), 4),
        ({"X_train": GREY, "Y_train": CLASSES, "X_test": GREY[:4], "Y_test": CLASSES[:4]}, (1, 8, 6), 4),
        ({"X": GREY.reshape(20, -1) / 7, "y": CLASSES}, (48,), 4),
        ({"data": GREY, "labels": CLASSES[:, None]}, (1, 8, 6), 4),
        (
            {
                **{
                    f"{part}_images": np.stack([GREY] * 3, 3)[:n]
                    for part, n in (("train", 20), ("val", 3), ("test", 5))
                },
                **{f"{part}_labels": CLASSES[:n, None] for part, n in (("train", 20), ("val", 3), ("test", 5))},
            },
            (3, 8, 6),
            5,
        ),
        ({"data": GREY, "labels": np.array(["a", "b", "c", "d"])[CLASSES]}, (1, 8, 6), 4),
    ],
    ids=["keras", "capitals", "X y", "data labels", "medmnist", "text"],
)
@ignore(COLUMNS)
def test_arrays_are_found_by_their_usual_names(tmp_path, arrays, shape, tests):
    np.savez_compressed(tmp_path / "arrays.npz", **arrays)
    data = load(tmp_path, "arrays.npz")
    assert (data.sample_shape, data.classes, len(data.test_inputs)) == (shape, 4, tests)
    torch.testing.assert_close(data.train_inputs.mean(), torch.zeros(()).double(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("ignored", [255, -100])
@ignore(COLUMNS)
def test_arrays_may_have_a_class_for_each_pixel(tmp_path, ignored):
    masks = (GREY % 2).astype(np.int64)
    masks[:, 0] = ignored
    np.savez(tmp_path / "arrays.npz", X=GREY, y=masks)
    data = load(tmp_path, "arrays.npz")
    assert (data.classes, data.ignored, len(data.test_targets)) == (2, ignored, 4)
    assert data.train_targets.unique().tolist() == sorted([0, 1, ignored])


@for_each_row(
    ("arrays", "message"),
    [
        ({"X": GREY, "y": np.array([{}] * 20)}, "y is damaged or holds Python objects, which are pickled"),
        ({"X": GREY, "y": CLASSES[:3]}, "X has 20 samples and y 3; they must be equally many"),
        ({"arr_0": GREY, "arr_1": CLASSES}, "found arr_0, arr_1; expected x_train, y_train"),
    ],
)
def test_other_arrays_are_refused(tmp_path, arrays, message):
    np.savez(tmp_path / "arrays.npz", **arrays)
    assert message in fault(load, tmp_path, "arrays.npz")


def test_a_false_shape_allocates_nothing(tmp_path):
    np.savez(tmp_path / "arrays.npz", X=GREY, y=CLASSES)
    content = (tmp_path / "arrays.npz").read_bytes()
    (tmp_path / "arrays.npz").write_bytes(content.replace(b"(20, 8, 6), }   ", b"(2000000, 8, 6)}", 1))
    assert "X" in fault(load, tmp_path, "arrays.npz")  # by its checksum, or by its size


def test_files_of_other_kinds_are_named(tmp_path):
    (tmp_path / "table.xlsx").touch()
    for name in ("table.xlsx", "./table.xlsx"):
        assert "found an unsupported kind of file; supported are a table" in fault(load, tmp_path, name)
    assert "no such file" in fault(load, tmp_path, "none.csv")
    (tmp_path / "titanic").mkdir()
    (tmp_path / "titanic" / "train.csv").write_text("a,label\n1,2\n")
    assert fault(load, tmp_path, "./titanic").endswith("name one of the files, such as titanic/train.csv")
    (tmp_path / "iris.csv").mkdir()  # as Kaggle unpacks a file
    (tmp_path / "iris.csv" / "iris.csv").write_text("a,label\n" + "1,2\n2,3\n" * 9)
    with pytest.warns(Notice):
        assert load(tmp_path, "iris.csv").classes == 2


def save_dataset(folder, columns, features, parts=2):
    """Write what `datasets.Dataset.save_to_disk` writes: streams of Arrow data, and their description."""
    import pyarrow as pa

    folder.mkdir(parents=True)
    table, names = pa.table(columns), [f"data-{part:05}-of-{parts:05}.arrow" for part in range(parts)]
    size = len(table) // parts
    for part, name in enumerate(names):
        with pa.OSFile(str(folder / name), "wb") as file, pa.ipc.new_stream(file, table.schema) as stream:
            stream.write_table(table.slice(part * size, size))
    (folder / "dataset_info.json").write_text(json.dumps({"features": features}))
    (folder / "state.json").write_text(json.dumps({"_data_files": [{"filename": name} for name in names]}))


KINDS = {"label": {"names": ["cat", "dog"], "_type": "ClassLabel"}}


@ignore(COLUMNS)
def test_saved_data_sets_of_hugging_face_are_read(tmp_path):
    columns = {"x": [[1.0, number] for number in range(20)], "z": [3, 7, 4, 4] * 5, "label": [0, 1] * 10}
    save_dataset(tmp_path / "saved", columns, KINDS)
    data = load(tmp_path, "./saved")
    assert (data.sample_shape, data.class_names) == ((3,), ["cat", "dog"])
    for part, count in (("train", 20), ("validation", 4), ("test", 6)):
        save_dataset(tmp_path / "dict" / part, {name: values[:count] for name, values in columns.items()}, KINDS)
    (tmp_path / "dict" / "dataset_dict.json").write_text('{"splits": ["train", "validation", "test"]}')
    data = load(tmp_path, "./dict")
    assert (len(data.train_inputs), len(data.test_inputs)) == (20, 6)
    (tmp_path / "dict" / "train" / "data-00001-of-00002.arrow").unlink()
    assert "data-00001-of-00002.arrow is missing" in fault(load, tmp_path, "./dict")
    save_dataset(tmp_path / "unlabeled", columns | {"label": [-1] * 20}, KINDS)
    assert "found 20 samples with label -1; expected 0 to 1" in fault(load, tmp_path, "./unlabeled")
