"""Data sets that Debian's packages install, here from small files of the same formats."""

import gzip

import numpy as np
import pytest

from tests.data.files import fault, images_of, load, write_mnist


@pytest.mark.parametrize(("name", "package"), [("gcide", "dict-gcide"), ("fashion-mnist", "dataset-fashion-mnist")])
def test_missing_data_names_its_package(tmp_path, name, package):
    assert f"not found; run `apt install {package}`" in fault(load, tmp_path, {"name": name, "root": "absent"})


def test_reduced_images_are_means_of_squares(tmp_path):
    write_mnist(tmp_path)
    found = load(tmp_path, {"name": "fashion-mnist", "root": ".", "size": 14}).train_inputs[:, 0]
    means = images_of(12).reshape(12, 14, 2, 14, 2).mean((2, 4)).round()
    assert np.allclose(found, (means - means.mean()) / means.std(), atol=1e-3)


def test_the_end_of_the_dictionary_is_held_out(tmp_path):
    text = b"One \n  WORD " * 50_000 + b"xyz" * 133_333 + b"x"
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(text, 1))
    data = load(tmp_path, {"name": "gcide", "root": ".", "context": 8})

    def spell(row):
        return "".join(data.class_names[index] for index in row).replace("space", " ")

    assert (spell(data.train_inputs[0]), spell(data.train_targets[0])) == ("one word", "ne word ")
    assert (data.classes, len(data.test_inputs)) == (48, 2000)
    assert set(spell(data.test_inputs.unique())) == set("xyz")
    assert set(spell(data.train_targets.unique())) == set("one word")


@pytest.mark.parametrize(("cut", "told"), [(None, "found 1,000 characters"), (20, "it is damaged")])
def test_a_short_or_damaged_dictionary_is_refused(tmp_path, cut, told):
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(b"a" * 1000)[:cut])
    assert told in fault(load, tmp_path, {"name": "gcide", "root": "."})
