"""MNIST and its relatives are read wherever torchvision, Kaggle, browsers and the original sites put their files."""

import gzip
import warnings

import numpy as np
import pytest
import torch

from decentral.data.readers.mnist import read_mnist
from decentral.errors import Notice
from tests.data.files import fault, idx_bytes, images_of, labels_of, load, write_mnist
from tests.support.combinations import for_each_row


def check(raw, seed=0):
    """Compare with what `write_mnist` wrote."""
    assert np.array_equal(raw.train_images[:, 0].numpy(), images_of(12, seed))
    assert raw.train_labels.tolist() == labels_of(12, seed).tolist()
    assert np.array_equal(raw.test_images[:, 0].numpy(), images_of(5, seed))
    assert (raw.test_labels.dtype, raw.classes) == (torch.int64, 10)


def compress(folder):
    for path in list(folder.iterdir()):
        path.with_name(path.name + ".gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()


def nest(folder):
    """As Kaggle unpacks: a folder for each file, of the same name."""
    for path in list(folder.iterdir()):
        content = path.read_bytes()
        path.unlink()
        path.mkdir()
        (path / path.name).write_bytes(content)


@pytest.mark.parametrize(
    ("below", "name", "change"),
    [
        ("", "{part}-{content}-idx{n}-ubyte", lambda folder: None),
        ("", "{part}-{content}-idx{n}-ubyte", compress),
        ("", "{part}-{content}.idx{n}-ubyte", lambda folder: None),
        ("", "{part}-{content}.idx{n}-ubyte", compress),
        ("", "{part}-{content}-idx{n}-ubyte.gz", lambda folder: None),  # unpacked by a browser that kept the name
        ("", "{part}-{content}-idx{n}-ubyte", nest),
        ("MNIST/raw", "{part}-{content}-idx{n}-ubyte", lambda folder: None),
        ("archive", "{part}-{content}-idx{n}-ubyte", nest),
    ],
    ids=["plain", "gz", "dot", "dot gz", "unpacked gz", "kaggle", "torchvision", "kaggle below"],
)
def test_the_files_are_found_as_people_have_them(tmp_path, below, name, change):
    write_mnist(tmp_path / below, name)
    change(tmp_path / below)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        check(read_mnist(tmp_path))


def test_copies_of_a_file_are_no_second_data_set(tmp_path):
    write_mnist(tmp_path)
    write_mnist(tmp_path, "{part}-{content}-idx{n}-ubyte.gz")
    check(read_mnist(tmp_path))


def test_several_data_sets_in_a_folder_are_named(tmp_path):
    write_mnist(tmp_path / "FashionMNIST/raw", seed=1)
    check(read_mnist(tmp_path), seed=1)
    write_mnist(tmp_path / "KMNIST/raw", seed=2)
    text = fault(read_mnist, tmp_path)
    assert "found FashionMNIST/raw, KMNIST/raw; name the folder of one in root" in text
    write_mnist(tmp_path / "MNIST/raw")
    with pytest.warns(Notice, match="MNIST/raw is read .*; also found: FashionMNIST/raw, KMNIST/raw"):
        check(read_mnist(tmp_path))


def test_emnist_has_splits_letters_and_images_on_their_side(tmp_path):
    folder = tmp_path / "EMNIST" / "raw"
    write_mnist(folder, "emnist-balanced-{part}-{content}-idx{n}-ubyte", classes=47)
    raw = read_mnist(tmp_path)
    assert np.array_equal(raw.train_images[:, 0].numpy(), images_of(12).transpose(0, 2, 1))
    assert raw.classes == len(raw.class_names) == 47
    assert raw.class_names[10:12] == ["A", "B"]
    for path in folder.iterdir():
        path.rename(path.with_name(path.name.replace("t10k", "test")))
    letters = np.arange(1, 27, dtype=np.uint8)
    for part in ("train", "test"):
        (folder / f"emnist-letters-{part}-images-idx3-ubyte").write_bytes(idx_bytes(images_of(26)))
        (folder / f"emnist-letters-{part}-labels-idx1-ubyte").write_bytes(idx_bytes(letters))
    assert "emnist-balanced, EMNIST/raw/emnist-letters; set split to one" in fault(read_mnist, tmp_path)
    assert "no split digits" in fault(read_mnist, tmp_path, "digits")
    raw = read_mnist(tmp_path, "letters")
    assert raw.train_labels.tolist() == list(range(26))
    assert "".join(raw.class_names) == "ABCDEFGHIJKLMNOPQRSTUVWXYZ"


def write_table(path, count, seed=0, label="label"):
    rows = np.column_stack([labels_of(count, seed), images_of(count, seed).reshape(count, -1)])
    header = ",".join([label, *(f"pixel{number}" for number in range(784))])
    np.savetxt(path, rows if label else rows[:, 1:], "%d", ",", header=header.removeprefix(","), comments="")


def test_kaggles_tables_are_read(tmp_path):
    write_table(tmp_path / "mnist_train.csv", 12)
    write_table(tmp_path / "mnist_test.csv", 5)
    check(read_mnist(tmp_path))


def test_a_table_of_test_images_without_labels_is_replaced(tmp_path):
    write_table(tmp_path / "train.csv", 30)
    write_table(tmp_path / "test.csv", 5, label="")
    with pytest.warns(Notice, match=r"test\.csv has no labels, so 14% of the images in train\.csv"):
        raw = read_mnist(tmp_path)
    assert len(raw.train_labels) + len(raw.test_labels) == 30


@for_each_row(
    ("name", "content", "message"),
    [
        ("train-labels-idx1-ubyte", None, "no file with the train labels; found only"),
        ("t10k-images-idx3-ubyte", None, "no file with the test images"),
        ("train-labels-idx1-ubyte", idx_bytes(labels_of(11)), "found 11 labels; expected 12, as many as"),
        ("t10k-labels-idx1-ubyte", idx_bytes(np.full(5, 10, np.uint8)), "found test label 10; expected 0 to 9"),
        ("t10k-images-idx3-ubyte", idx_bytes(images_of(5, shape=(8, 8))), "train images are 28 x 28 and test images 8"),
    ],
)
def test_mnist_files_must_fit_together(tmp_path, name, content, message):
    write_mnist(tmp_path)
    (tmp_path / name).unlink()
    if content is not None:
        (tmp_path / name).write_bytes(content)
    text = fault(read_mnist, tmp_path)
    assert message in text
    assert str(tmp_path) in text


def test_a_folder_of_other_things_is_described(tmp_path):
    assert "found nothing; expected MNIST's four files" in fault(read_mnist, tmp_path)
    (tmp_path / "emnist.mat").touch()
    assert "found emnist.mat; expected" in fault(read_mnist, tmp_path)
    assert "cannot be read (No such file or directory)" in fault(read_mnist, tmp_path / "none")


def test_mnist_is_found_from_the_experiments_folder_and_recorded(tmp_path):
    write_mnist(tmp_path / "mnist")
    data = load(tmp_path, {"name": "mnist", "root": "mnist"})
    assert data.sample_shape == (1, 28, 28)
    assert abs(data.train_inputs.mean()) < 1e-12
    assert data.versions["mnist"].startswith("sha256 ")
