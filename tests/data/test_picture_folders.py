"""Pictures in folders of classes are read upright, in one size, whatever else lies there."""

import sys
import warnings
from io import BytesIO

import numpy as np
import pytest
import torch
from PIL import Image

from decentral.data.readers.pictures import Picture, load_pictures
from decentral.errors import MissingEnvironmentError, Notice
from tests.data.files import fault, load
from tests.experiment.notices import COLUMNS, ignore
from tests.support.combinations import for_each_row


def save(path, mode="RGB", size=(6, 4), color=100, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new(mode, size, color).save(path, **options)


def write_classes(folder, count=4, **options):
    for name in ("rose", "tulip"):
        for number in range(count):
            save(folder / name / f"{number}.png", **options)


@pytest.mark.parametrize("inner", ["", "flowers"])
def test_a_folder_for_each_class(tmp_path, inner):
    write_classes(tmp_path / "flowers" / inner)
    for name in (".DS_Store", "LICENSE.txt", "rose/Thumbs.db", "rose/.hidden.png"):
        (tmp_path / "flowers" / inner / name).touch()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        data = load(tmp_path, "./flowers")
    assert (data.sample_shape, data.class_names) == ((3, 4, 6), ["rose", "tulip"])
    assert torch.bincount(data.test_targets).tolist() == [1, 1]


@for_each_row(("train", "test"), [("train", "test"), ("Training", "Testing"), ("train", "val")])
def test_folders_for_training_and_testing(tmp_path, train, test):
    write_classes(tmp_path / "flowers" / train, 3, mode="L")
    write_classes(tmp_path / "flowers" / test, 2, mode="L")
    data = load(tmp_path, "./flowers")
    assert (data.sample_shape, len(data.train_inputs), len(data.test_inputs)) == ((1, 4, 6), 6, 4)
    save(tmp_path / "flowers" / test / "lily" / "0.png", "L")
    assert "test images have a class 'lily', which the training images lack" in fault(load, tmp_path, "./flowers")


def test_pictures_of_several_sizes_need_one(tmp_path):
    write_classes(tmp_path / "flowers")
    save(tmp_path / "flowers" / "rose" / "9.png", size=(9, 9))
    assert "9 x 9 pixels, and " in fault(load, tmp_path, "./flowers")
    assert load(tmp_path, {"name": "./flowers", "size": 8}).sample_shape == (3, 8, 8)


def test_what_is_no_picture_is_named(tmp_path):
    write_classes(tmp_path / "flowers")
    (tmp_path / "flowers" / "rose" / "notes.md").touch()
    with pytest.warns(Notice, match=r"not used: files that are not images: 1, such as rose/notes\.md"):
        load(tmp_path, "./flowers")
    (tmp_path / "flowers" / "tulip" / "2.png").write_bytes(b"\x89PNG\r\n\x1a\n broken")
    with pytest.warns(Notice, match="not used: files that are not images"):
        assert "tulip/2.png: not a readable image" in fault(load, tmp_path, "./flowers")


def test_other_folders_say_what_they_hold(tmp_path):
    save(tmp_path / "flat" / "a.png")
    assert "found a.png; expected a folder of images for each class" in fault(load, tmp_path, "./flat")
    assert "no such file or folder" in fault(load, tmp_path, "./none")
    (tmp_path / "set").mkdir()
    (tmp_path / "set" / "train-images-idx3-ubyte").touch()
    assert "to read mnist, write data: {name: mnist, root: ./set}" in fault(load, tmp_path, "./set")


def decode(*images, size=None, **options):
    pictures = []
    for image in images:
        buffer = BytesIO()
        image.save(buffer, options.get("format", "png"), **{k: v for k, v in options.items() if k != "format"})
        pictures.append(Picture("a picture", BytesIO(buffer.getvalue())))
    return load_pictures(pictures, len(pictures), size)


def test_pictures_are_turned_as_their_camera_says():
    levels = np.arange(24, dtype=np.uint8).reshape(4, 6)
    rotated = Image.Exif()
    rotated[0x112] = 6  # the camera was turned by 90 degrees
    assert np.array_equal(decode(Image.fromarray(levels), exif=rotated)[0, 0], np.rot90(levels, -1))


@for_each_row(
    ("mode", "color", "expected"),
    [
        ("1", 1, [255]),
        ("L", 7, [7]),
        ("I;16", 40_000, [156]),
        ("LA", (7, 255), [7]),
        ("LA", (7, 0), [255]),
        ("RGB", (1, 2, 3), [1, 2, 3]),
        ("RGBA", (1, 2, 3, 0), [255, 255, 255]),
        ("P", 0, [0, 0, 0]),
    ],
)
def test_every_mode_becomes_levels_on_white(mode, color, expected):
    assert decode(Image.new(mode, (3, 2), color))[0, :, 0, 0].tolist() == expected


def test_grey_pictures_among_colored_ones_get_three_channels():
    for images in ([Image.new("L", (3, 2), 9), Image.new("RGB", (3, 2), (1, 2, 3))],) * 2:
        images.reverse()
        found = decode(*images)
        assert found.shape == (2, 3, 2, 3)
        assert sorted(found[:, :, 0, 0].tolist()) == [[1, 2, 3], [9, 9, 9]]


@ignore(COLUMNS)
def test_pictures_in_a_parquet_file_are_decoded(tmp_path):
    """As Hugging Face offers its data sets for download."""
    import pyarrow as pa
    from pyarrow import parquet

    buffer = BytesIO()
    Image.new("L", (5, 5), 9).save(buffer, "png")
    cells = [{"bytes": buffer.getvalue(), "path": None}] * 10
    parquet.write_table(pa.table({"image": cells, "label": [0, 1] * 5}), tmp_path / "train.parquet")
    assert load(tmp_path, "train.parquet").sample_shape == (1, 5, 5)


def test_a_missing_package_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "PIL", None)
    with pytest.raises(MissingEnvironmentError, match=r"pip install 'decentral\[data\]'"):
        load_pictures([Picture("a picture", tmp_path / "file")], 1, None)


def test_folders_whose_names_differ_only_in_a_period(tmp_path):
    write_classes(tmp_path / "flowers")
    for number in range(2):
        save(tmp_path / "flowers" / "Rose." / f"{number}.png")
    assert "found 'Rose.' and 'rose' in the names of its folders" in fault(load, tmp_path, "./flowers")
    assert load(tmp_path, {"name": "./flowers", "spellings": "keep"}).classes == 3
    merged = load(tmp_path, {"name": "./flowers", "spellings": "merge"})
    assert torch.cat([merged.train_targets, merged.test_targets]).bincount().tolist() == [6, 4]
