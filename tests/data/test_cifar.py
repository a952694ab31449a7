"""CIFAR-10 and CIFAR-100 are read in both versions, packed and unpacked; nothing that a pickle names is run."""

import pickle
import tarfile
import warnings

import numpy as np
import pytest
import torch

from decentral.data.readers.cifar import CIFAR10, CIFAR100, read_cifar
from decentral.data.readers.pickled_arrays import read_pickled_data
from decentral.errors import Notice
from tests.data.cifar_files import BATCHES, NAMES, records, write_binary
from tests.data.files import fault, load
from tests.support.combinations import for_each_row


def write_python(folder, protocol=2, convert=str.encode):
    """Write the python version; its own files have names in bytes if Python 3 reads them."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, batch in BATCHES.items():
        content = {"data": batch[:, 1:], "labels": batch[:, 0].tolist(), "filenames": ["a.png"] * len(batch)}
        named = {convert(key): value for key, value in content.items()}
        (folder / name).write_bytes(pickle.dumps(named, protocol))
    (folder / "batches.meta").write_bytes(pickle.dumps({convert("label_names"): list(map(convert, NAMES))}, protocol))


def pack(folder, archive):
    with tarfile.open(archive, "w:gz" if archive.name.endswith("gz") else "w") as tar:
        tar.add(folder, folder.name)
    for path in folder.iterdir():
        path.unlink()
    folder.rmdir()


def check(raw):
    train = np.concatenate([BATCHES[f"data_batch_{number}"] for number in range(1, 6)])
    assert np.array_equal(raw.train_images.reshape(-1, 3072).numpy(), train[:, 1:])
    assert raw.train_labels.tolist() == train[:, 0].tolist()
    assert raw.train_images[4, 1, 2, 3] == BATCHES["data_batch_2"][1, 1 + 1024 + 2 * 32 + 3]
    assert raw.test_labels.tolist() == BATCHES["test_batch"][:, 0].tolist()
    assert raw.class_names == NAMES


@for_each_row("below", ["", "cifar-10-batches-py", "cifar-10-python/cifar-10-batches-py"])
@for_each_row("write", [write_binary, write_python])
def test_both_versions_are_found_in_the_folder_or_below(tmp_path, write, below):
    write(tmp_path / below)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        check(read_cifar(tmp_path, CIFAR10))


@for_each_row("protocol", range(6))
@for_each_row("convert", [str, str.encode])
def test_pickles_of_every_protocol_are_read(tmp_path, protocol, convert):
    write_python(tmp_path, protocol, convert)
    check(read_cifar(tmp_path, CIFAR10))


def test_pickles_of_python_2_have_their_bytes_in_strings():
    """The data set's own files are such."""
    content = (
        b"\x80\x02}U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R(K\x01K\x03\x85"
        b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb"
        b"\x89U\x03\x00\x80\xfftbs."
    )
    assert read_pickled_data(content)["data"].tolist() == [0, 128, 255]


@for_each_row("protocol", range(6))
def test_a_pickled_array_keeps_its_byte_order_and_layout(protocol):
    array = np.asfortranarray(np.arange(6, dtype=">i4").reshape(2, 3))
    read = read_pickled_data(pickle.dumps([array, np.float32(0.5), b""], protocol))
    assert [read[0].tolist(), *read[1:]] == [array.tolist(), 0.5, b""]


@for_each_row("name", ["cifar-10-python.tar.gz", "cifar-10-python.tar", "cifar-10-binary.tar.gz"])
def test_archives_are_read(tmp_path, name):
    write, folder = (
        (write_binary, "cifar-10-batches-bin") if "binary" in name else (write_python, "cifar-10-batches-py")
    )
    write(tmp_path / folder)
    pack(tmp_path / folder, tmp_path / name)
    check(read_cifar(tmp_path, CIFAR10))
    check(read_cifar(tmp_path / name, CIFAR10))
    write(tmp_path / folder)
    with warnings.catch_warnings():  # unpacked beside the archive, as torchvision leaves it
        warnings.simplefilter("error")
        check(read_cifar(tmp_path, CIFAR10))


def test_two_versions_are_named(tmp_path):
    write_binary(tmp_path / "cifar-10-batches-bin")
    write_python(tmp_path / "cifar-10-batches-py")
    with pytest.warns(Notice, match=r"read from .*cifar-10-batches-bin; also found: cifar-10-batches-py"):
        check(read_cifar(tmp_path, CIFAR10))


class Malicious:
    def __reduce__(self):
        return print, ("this would run",)


def check_fault(path, content, message):
    """With this content, or without the file, the data set is refused for that file."""
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    text = fault(read_cifar, path.parent, CIFAR10)
    assert text.startswith(f"{path}: ")
    assert message in text


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "no such file; expected all of data_batch_1, data_batch_2"),
        (b"", "it is damaged (EOFError"),
        (pickle.dumps(Malicious()), "names builtins print, which is neither plain data nor an array, and was not run"),
        (pickle.dumps({"data": np.array([Malicious()])}), "which is not a numeric type"),
        (b"cnumpy\nndarray\n(I1\nVO\ntR.", "it is damaged (TypeError"),  # would be an array of objects
        (
            pickle.dumps(np.zeros(7, np.uint8), 2).replace(b"K\x07\x85", b"J\0\0\0\x7f\x85"),
            "size does not match",
        ),
        (pickle.dumps([1]), "holds a list; expected a mapping"),
        (pickle.dumps({"data": np.zeros((2, 9), np.uint8), "labels": [1, 2]}), "found no images of 3,072 bytes"),
        (pickle.dumps({"data": np.zeros((1, 3072), np.uint8)}), "found no list of labels"),
        (pickle.dumps({"data": np.zeros((1, 3072), np.uint8), "labels": [1, 2]}), "found 2 labels for 1 images"),
        (pickle.dumps({"data": np.zeros((1, 3072), np.uint8), "labels": [10]}), "found label 10; expected 0 to 9"),
    ],
)
def test_a_corrupt_pickle_is_refused(tmp_path, content, message, capsys):
    write_python(tmp_path)
    check_fault(tmp_path / "data_batch_3", content, message)
    assert not capsys.readouterr().out


@for_each_row(
    ("content", "message"),
    [
        (None, "no such file; expected all of"),
        (b"", "found 0 bytes; expected a positive multiple of 3,073"),
        (records(2).tobytes()[:-1], "found 6,145 bytes; expected a positive multiple of 3,073"),
        (b"\x0a" + bytes(3072), "found label 10; expected 0 to 9"),
    ],
)
def test_a_corrupt_binary_file_is_refused(tmp_path, content, message):
    write_binary(tmp_path)
    check_fault(tmp_path / "data_batch_3.bin", content, message)


def test_a_folder_or_archive_of_other_things_is_described(tmp_path):
    (tmp_path / "train.7z").touch()
    assert "found train.7z; expected CIFAR-10's data_batch_1" in fault(read_cifar, tmp_path, CIFAR10)
    (tmp_path / "cifar-10-python.tar.gz").write_bytes(b"not an archive")
    assert "cifar-10-python.tar.gz: cannot be read" in fault(read_cifar, tmp_path, CIFAR10)
    with tarfile.open(tmp_path / "cifar-10-python.tar.gz", "w:gz") as tar:
        tar.add(tmp_path / "train.7z", "train.7z")
    assert "found no data_batch_1 in it" in fault(read_cifar, tmp_path, CIFAR10)


@for_each_row(("labels", "classes", "expected"), [("fine", 100, [7, 99]), ("coarse", 20, [3, 19])])
@for_each_row("binary", [False, True])
def test_cifar100_has_fine_and_coarse_labels(tmp_path, labels, classes, expected, binary):
    pixels = records(2)[:, 1:]
    for name in ("train", "test"):
        if binary:
            rows = np.column_stack([np.array([[3, 7], [19, 99]], np.uint8), pixels])
            (tmp_path / f"{name}.bin").write_bytes(rows.tobytes())
        else:
            content = {"data": pixels, "fine_labels": [7, 99], "coarse_labels": [3, 19]}
            (tmp_path / name).write_bytes(pickle.dumps(content, 2))
    raw = read_cifar(tmp_path, CIFAR100[labels])
    assert (raw.classes, raw.train_labels.tolist()) == (classes, expected)
    assert np.array_equal(raw.test_images.reshape(2, -1).numpy(), pixels)
    assert load(tmp_path, {"name": "cifar100", "root": ".", "labels": labels}).classes == classes


def test_cifar10_is_standardized_per_channel(tmp_path):
    write_binary(tmp_path)
    for number in range(1, 6):
        path = tmp_path / f"data_batch_{number}.bin"
        rows = np.fromfile(path, np.uint8).reshape(-1, 3073)
        rows[:, 1:1025] //= 4
        rows[:, 2049:] = 7
        path.write_bytes(rows.tobytes())
    inputs = load(tmp_path, {"name": "cifar10", "root": "."}).train_inputs
    torch.testing.assert_close(inputs.mean(dim=(0, 2, 3)), torch.zeros(3).double(), rtol=0, atol=1e-5)
    deviation = inputs.std(dim=(0, 2, 3), correction=0)
    torch.testing.assert_close(deviation, torch.tensor([1.0, 1, 0]).double(), rtol=0, atol=1e-5)  # one value only


def test_transposed_images_are_read_from_a_pickle_of_protocol_5() -> None:
    """That is the default of Python 3.14."""
    images = np.arange(48, dtype=np.uint8).reshape(2, 3, 2, 4).transpose(0, 2, 3, 1)
    assert np.array_equal(read_pickled_data(pickle.dumps(images, 5)), images)
