"""Nothing about a column is guessed in silence, and neither the size nor the format of a file changes the result."""

import warnings

import numpy as np
import pandas
import pytest
import torch

from decentral.data import data_files
from decentral.data.readers import text_tables
from decentral.errors import MissingEnvironmentError, find_memory_error
from tests.data.files import fault, load
from tests.experiment.notices import COLUMNS, ignore
from tests.support.combinations import for_each_row

ROWS = 200
RNG = np.random.default_rng(0)
TABLE = pandas.DataFrame(
    {
        "age": RNG.integers(20, 70, ROWS),
        "x": RNG.normal(size=ROWS),
        "town": np.resize(["a", "b", "b"], ROWS),
        "label": np.arange(ROWS) % 2,
    }
)


def load_table(tmp_path, table, name="table.csv", **options):
    """Return the data of a table, and all that was said of it."""
    if name.endswith(".parquet"):
        table.to_parquet(tmp_path / name)
    else:
        table.to_csv(tmp_path / name, index=False, sep="\t" if name.endswith(".tsv") else ",")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        data = load(tmp_path, {"name": name, **options})
    return data, "\n".join(str(warning.message) for warning in caught)


def replace_cells(table, column, rows, value):
    cells = table[column].astype(object)
    cells[rows] = value
    return table.assign(**{column: cells})


@ignore(COLUMNS)
def test_a_table_over_4_mb_keeps_its_whole_numbers(tmp_path):
    """As floats, its labels would become numbers to predict and its ids an input."""
    noise = ",".join(["0.12345678901234567"] * 100)
    header = ",".join(f"x{number}" for number in range(100))
    rows = "".join(f"{row + 1},{noise},{row // 1050}\n" for row in range(2100))
    assert (tmp_path / "large.csv").write_text(f"id,{header},label\n{rows}") > 4_000_000
    data = load(tmp_path, "large.csv")
    assert (data.classes, data.sample_shape) == (2, (100,))


@pytest.mark.parametrize("missing", ["drop", "fill"])
@pytest.mark.long_except("fill")
def test_all_formats_give_the_same_samples(tmp_path, missing):
    table = TABLE.assign(row=RNG.permutation(ROWS), x=TABLE.x.where(TABLE.age != 30), town=TABLE.town.shift(1))
    first, *others = (load_table(tmp_path, table, name, missing=missing)[0] for name in ("t.csv", "t.tsv", "t.parquet"))
    for data in others:
        assert all(map(torch.equal, data.tensors, first.tensors))
        assert data.encoding.columns == first.encoding.columns


@ignore(COLUMNS)
def test_rows_that_are_numbered_across_two_files_or_without_a_header(tmp_path):
    table = TABLE.assign(case=RNG.permutation(ROWS))
    table[150:].to_csv(tmp_path / "test.csv", index=False)
    assert load_table(tmp_path, table[:150], test="test.csv")[0].sample_shape == (4,)
    table.to_csv(tmp_path / "bare.csv", index=False, header=False)
    assert load(tmp_path, {"name": "bare.csv", "label": 3}).sample_shape == (4,)


def test_a_row_without_its_number_does_not_make_the_others_an_input(tmp_path):
    table = TABLE.assign(case=[*range(1, ROWS), None])
    assert load_table(tmp_path, table, missing="fill")[0].sample_shape == (4,)


def test_years_are_inputs(tmp_path):
    assert load_table(tmp_path, TABLE[:40].assign(year=range(1980, 2020)))[0].sample_shape == (5,)
    assert load_table(tmp_path, TABLE[["label"]].assign(year=1000 + 3 * np.arange(ROWS)))[0].sample_shape == (1,)


BY_CLASS = TABLE.sort_values("label")


@for_each_row(
    ("table", "values"),
    [
        (TABLE, 3 * np.arange(ROWS)),
        (BY_CLASS, 3 * np.arange(ROWS)),
        (BY_CLASS, -3 * np.arange(ROWS)),  # the newest first
        (BY_CLASS, 45_000 + np.arange(ROWS) / 7),  # a spreadsheet's times
        (BY_CLASS, np.arange(ROWS) // 4),  # several rows of one invoice
        (BY_CLASS[::5], 3 * np.arange(ROWS // 5)),
        (BY_CLASS[["label"]], 3 * np.arange(ROWS)),
    ],
)
def test_a_column_that_follows_the_rows_is_an_input_only_if_included(tmp_path, table, values):
    """In a table sorted by class, invoice numbers would give a test accuracy of 100 % on noise."""
    table = table.assign(**{"invoice, no.": values})
    advice = 'set `exclude: ["invoice, no."]`, or `include: ["invoice, no."]`'
    assert advice in fault(load_table, tmp_path, table)
    included = load_table(tmp_path, table, include=["invoice, no."])[0]
    assert included.encoding.inputs[-1].name == "invoice, no."
    if len(table.columns) > 2:
        assert load_table(tmp_path, table, exclude=["invoice, no."])[0].sample_shape == (4,)


def test_row_numbers_are_an_input_only_if_included(tmp_path):
    table = TABLE[["label"]].assign(step=range(ROWS))
    assert "found no input but step, which numbers the rows" in fault(load_table, tmp_path, table)
    assert load_table(tmp_path, table, include=["step"])[0].sample_shape == (1,)
    assert load_table(tmp_path, TABLE.assign(step=range(ROWS)), include=["step"])[0].sample_shape == (5,)
    assert "remove it from `include`" in fault(load_table, tmp_path, TABLE, include=["x"], exclude=["x"])
    assert "no column 'stp' for include; did you mean 'step'?" in fault(load_table, tmp_path, table, include=["stp"])


@for_each_row(("separator", "cell"), [(",", '"1,234"'), ("\t", "1,234"), (";", "1,234"), (";", "1.234")])
@ignore(COLUMNS)
def test_a_number_that_can_be_read_in_two_ways_needs_decimal(tmp_path, separator, cell):
    """A wrong guess would make 1,234 a thousand times too large or too small."""
    rows = [["size", "age", "label"], ["9", "5", "0"], ["7", "3", "1"]] + [[cell, "4", "0"], [cell, "8", "1"]] * 4
    (tmp_path / "table.csv").write_text("\n".join(map(separator.join, rows)))
    text = fault(load, tmp_path, "table.csv")
    assert f"column 'size' has {cell.strip(chr(34))} in line 4" in text
    assert "set `decimal: point` or `decimal: comma`" in text
    for decimal, sign in (("point", "."), ("comma", ",")):
        data = load(tmp_path, {"name": "table.csv", "decimal": decimal})
        size = data.encoding.inputs[0]
        sizes = torch.cat([data.train_inputs, data.test_inputs])[:, 0] * size.deviation[0] + size.mean[0]
        assert sizes.median() == pytest.approx(1.234 if sign in cell else 1234)
    assert load(tmp_path, {"name": "table.csv", "exclude": ["size"]}).sample_shape == (1,)


def test_categories_do_not_make_a_table_an_image(tmp_path):
    """If their 0/1 inputs counted as pixels, they would vanish in one scale with a height."""
    table = TABLE.drop(columns="x").assign(town=[f"t{n % 40}" for n in range(ROWS)])
    table = table.assign(job=[f"j{n % 25}" for n in range(ROWS)])
    for variant in (table, pandas.get_dummies(table, dtype=int)):
        data, said = load_table(tmp_path, variant)
        torch.testing.assert_close(data.train_inputs.std(0, correction=0), torch.ones(66).double())
        assert "pixels" not in said


def test_pixels_are_reported_in_one_line(tmp_path):
    pixels = pandas.DataFrame(RNG.integers(256, size=(20, 100))).add_prefix("p").assign(label=[0, 1] * 10)
    said = load_table(tmp_path, pixels)[1].splitlines()
    assert said[1].startswith("table.csv: 100 columns (p0, p1, p2, ..., p99): treated as pixels")
    assert len(said) == 3


def test_many_different_columns_are_reported_in_few_lines(tmp_path):
    table = pandas.DataFrame({f"q{n}": np.resize([f"a{n}", f"b{n}"], 20) for n in range(50)}).assign(label=[0, 1] * 10)
    assert "50 columns (q0, q1, q2, ..., q49): categories, 100 inputs in all" in load_table(tmp_path, table)[1]


@for_each_row(("column", "rows"), [("age", [7]), ("age", list(range(7, 90))), ("x", [7]), ("label", [7])])
def test_a_word_among_numbers_is_refused_with_its_line(tmp_path, column, rows):
    """One `unknown` among 50 different ages would otherwise make 51 categories."""
    text = fault(load_table, tmp_path, replace_cells(TABLE, column, rows, "unknown"))
    assert f"column {column!r} has 'unknown' in line 9, not a number" in text


def test_a_word_among_the_numbers_of_a_test_file_is_refused(tmp_path):
    replace_cells(TABLE[:3], "age", [1], "old").to_csv(tmp_path / "test.csv", index=False)
    assert "has 'old' in line 3 of the test samples" in fault(load_table, tmp_path, TABLE, test="test.csv")


@pytest.mark.parametrize("values", [["2", "4", "more"], ["0", "1", "2"] * 33 + ["3+"]])
def test_a_few_numbers_and_a_word_may_be_categories(tmp_path, values):
    data = load_table(tmp_path, TABLE.assign(town=np.resize(values, ROWS)))[0]
    assert data.encoding.columns[2].categories == sorted(set(values))


def test_classes_that_are_spelled_in_two_ways(tmp_path):
    """A test file with `low.` for `low` must not add a class."""
    table = TABLE.assign(label=np.resize(["low", "high"], ROWS))
    table.assign(label=table.label + ".").to_csv(tmp_path / "table.test", index=False)
    text = fault(load_table, tmp_path, table, test="table.test")
    assert "found 'high' and 'high.', 'low' and 'low.' in column 'label'; set `spellings: merge`" in text
    merged = load_table(tmp_path, table, test="table.test", spellings="merge")[0]
    assert merged.class_names == ["high", "low"]
    assert merged.test_targets.tolist() == merged.train_targets.tolist() == [1, 0] * (ROWS // 2)
    text = fault(load_table, tmp_path, table, test="table.test", spellings="keep")
    assert "found the classes 'high', 'low' for training and 'high.', 'low.' for testing" in text
    for slip in ("Low", "ｌｏｗ"):
        slipped = replace_cells(table, "label", [0], slip)
        assert "`spellings: keep`" in fault(load_table, tmp_path, slipped)
        assert load_table(tmp_path, slipped, spellings="merge")[0].classes == 2
        assert load_table(tmp_path, slipped, spellings="keep")[0].classes == 3


def test_categories_that_are_spelled_in_two_ways(tmp_path):
    table = TABLE.assign(town=np.resize(["Bern", "bern", "Oslo"], ROWS), unit=np.resize(["m", "M", "k"], ROWS))
    assert "found 'Bern' and 'bern' in column 'town'" in fault(load_table, tmp_path, table)
    town, unit = load_table(tmp_path, table, spellings="merge")[0].encoding.inputs[2:]
    assert (town.categories, unit.categories) == (["Bern", "Oslo"], ["M", "k", "m"])
    accented = TABLE.assign(town=np.resize(["Z\u00fcrich", "Zu\u0308rich", "Oslo"], ROWS))
    assert len(load_table(tmp_path, accented)[0].encoding.inputs[2].categories) == 2


GAPS = replace_cells(replace_cells(TABLE, "age", [5, 6], None), "town", [9], "?")


def test_all_columns_at_fault_are_in_one_message(tmp_path):
    text = fault(load_table, tmp_path, GAPS.assign(note=[f"note {n}" for n in range(ROWS)]))
    assert "'age' has no value in line 7 (2 rows lack it); column 'town' has no value in line 11; column 'note'" in text
    assert text.endswith("set `missing: drop` or `missing: fill`, and set `exclude: [note]`")
    wide = pandas.concat([GAPS.age.rename(f"a{n}") for n in range(30)], axis=1).assign(label=TABLE.label)
    assert "a28, a29" in fault(load_table, tmp_path, wide)


def test_rows_with_missing_values_are_dropped(tmp_path):
    data, said = load_table(tmp_path, replace_cells(GAPS, "label", [11], None), missing="drop")
    assert all(map(torch.equal, data.tensors, load_table(tmp_path, TABLE.drop([5, 6, 9, 11]))[0].tensors))
    assert "dropped 4 rows without a value in age (2), town (1), label (1)" in said
    assert "every row lacks one of age, x" in fault(
        load_table, tmp_path, TABLE.assign(age=TABLE.age[:9], x=TABLE.x[9:]), missing="drop"
    )


def test_missing_values_are_filled_from_the_training_rows(tmp_path):
    replace_cells(TABLE[:4].assign(age=1000), "age", [0], None).to_csv(tmp_path / "test.csv", index=False)
    data, said = load_table(tmp_path, replace_cells(GAPS, "label", [199], None), missing="fill", test="test.csv")
    age, _, town, _ = data.encoding.columns
    assert (age.fill, town.fill) == ([pytest.approx(GAPS.age[:199].mean())], "b")
    assert (data.classes, len(data.train_inputs), data.test_inputs[0, 0]) == (2, 199, 0)
    assert torch.equal(data.train_inputs[9, 2:], data.train_inputs[1, 2:])
    assert "age: numbers, standardized; 3 missing filled with the mean" in said


def test_excluded_columns_of_parquet_are_not_converted(tmp_path):
    """A column of dates is refused with the advice to exclude it, so excluding it must work."""
    table = TABLE.assign(day=pandas.date_range("2020-01-01", periods=ROWS))
    assert load_table(tmp_path, table, "t.parquet", exclude=["day"])[0].sample_shape == (4,)
    assert "'day' has values of type timestamp" in fault(load_table, tmp_path, table, "t.parquet")


@pytest.mark.parametrize("name", ["parts.parquet", "parts"])
@ignore(COLUMNS)
def test_a_folder_of_parts_is_one_table(tmp_path, name):
    (folder := tmp_path / name).mkdir()
    (folder / "_SUCCESS").touch()
    for part in range(20):
        TABLE[10 * part : 10 * part + 10].to_parquet(folder / f"part-{part}.parquet")
    assert all(map(torch.equal, load(tmp_path, f"./{name}").tensors, load_table(tmp_path, TABLE)[0].tensors))
    TABLE.drop(columns="x").to_parquet(folder / "part-20.parquet")
    assert "has the column 'x'; all parts must" in fault(load, tmp_path, f"./{name}")


@ignore(COLUMNS)
def test_folders_of_parts_give_their_columns_and_splits_are_not_joined(tmp_path):
    TABLE.to_parquet(tmp_path / "parts", partition_cols=["town", "label"])
    data = load(tmp_path, "./parts")
    assert (data.sample_shape, data.encoding.classes) == ((4,), [0, 1])
    (tmp_path / "splits").mkdir()
    for split in ("train", "test"):
        TABLE.to_parquet(tmp_path / "splits" / f"{split}.parquet")
    assert "name one of the files, such as splits/train.parquet" in fault(load, tmp_path, "./splits")


@pytest.mark.parametrize("name", ["t.csv", "t.parquet"])
def test_the_size_is_checked_before_reading(tmp_path, monkeypatch, name):
    """Reading a file above the limit could exhaust the memory."""
    monkeypatch.setattr(data_files, "MAX_BYTES", 100)
    monkeypatch.setattr(data_files, "open_unpacked", None)
    monkeypatch.setattr("pyarrow.parquet.ParquetFile.read", None)
    assert f"{name}: holds more than" in fault(load_table, tmp_path, TABLE, name)


def test_a_lack_of_memory_names_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(text_tables, "read_whole", lambda _: bytes(1 << 60))
    with pytest.raises(MissingEnvironmentError, match=r"table\.csv: does not fit in memory") as caught:
        load_table(tmp_path, TABLE)
    assert find_memory_error(caught.value) is None  # which would advise a smaller model


@pytest.mark.parametrize(
    ("labels", "classes"),
    [
        (100_000 + 7 * np.arange(ROWS), None),
        (5000 * (np.arange(ROWS) % 150), None),
        (10 * (np.arange(ROWS) % 40), 40),
        (np.minimum(np.arange(ROWS), 30), 31),
    ],
    ids=["prices", "round prices", "codes", "rare numbered classes"],
)
def test_whole_prices_are_predicted(tmp_path, labels, classes):
    """Going by their type alone would make a class of each price."""
    data = load_table(tmp_path, TABLE.assign(label=labels))[0]
    assert data.classes == classes
    assert data.read_as.description.startswith(f"{classes} classes" if classes else "numbers to predict, since")
    assert data.read_as.is_given is False


@ignore(COLUMNS)
def test_round_prices_are_classes_if_the_user_says_so(tmp_path):
    TABLE.assign(label=5000 * (np.arange(ROWS) % 150)).to_csv(tmp_path / "table.csv", index=False)
    assert load(tmp_path, "table.csv", targets="classes").classes == 150


@pytest.mark.parametrize("names", [["0", "1"], ["2019", "2020"]])
def test_a_header_may_name_columns_by_numbers(tmp_path, names):
    """With no word above a number, the header looks like a sample, and the name of the targets like a class."""
    table = TABLE[["age", "x", "town"]].set_axis([*names, "kind"], axis=1)
    data = load_table(tmp_path, table, label=-1)[0]
    assert ([column.name for column in data.encoding.inputs], data.class_names) == (names, ["a", "b"])
    table[names[::-1]].to_csv(tmp_path / "new.csv", index=False)
    assert len(text_tables.read_text_table(tmp_path / "new.csv", None, text_tables.Expected(names, (), None))) == ROWS


@for_each_row("row", ["1,2,a,", "1,2,a,note", "2,1,rare,", "1,2,?,"])
def test_a_first_sample_is_no_such_header(tmp_path, row):
    (tmp_path / "table.csv").write_text(f"{row}\n" + "3,4,a,\n5,6,b,\n" * 20)
    assert len(text_tables.read_text_table(tmp_path / "table.csv")) == 41
