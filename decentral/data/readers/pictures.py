"""Decode pictures into one array of equally large images, through Pillow."""

import warnings
from collections.abc import Iterable
from pathlib import Path
from typing import IO, TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError, MissingEnvironmentError

if TYPE_CHECKING:
    from PIL import Image

GREY_MODES = ("1", "L", "LA", "I", "I;16", "I;16L", "I;16B", "F")


class Picture(NamedTuple):
    """An encoded picture, with its name for errors."""

    name: str
    source: Path | IO[bytes]


def load_pictures(pictures: Iterable[Picture], count: int, size: int | None) -> NDArray[np.uint8]:
    """Decode pictures as `(count, C, H, W)`: one channel if all are grey, else red, green and blue.

    Args:
        pictures: `count` pictures.
        count: their number.
        size: height and width to scale them to; the ends of the longer side are cut off. If None, all pictures must
            have the same size.

    Raises:
        ConfigError: a picture is damaged, or has another size than the first.
        MissingEnvironmentError: Pillow is not installed.
    """
    images: NDArray[np.uint8] | None = None
    first = ""
    for index, picture in enumerate(pictures):
        image = _decode(picture, size)
        if images is None:
            images, first = np.empty((count, *image.shape), np.uint8), picture.name
        if image.shape[:2] != images.shape[1:3]:
            raise ConfigError(
                f"{picture.name} has {image.shape[1]} x {image.shape[0]} pixels, and {first} {images.shape[2]} x "
                f"{images.shape[1]}; models need one size: add size, such as size: 64"
            )
        if image.shape[2] > images.shape[3]:  # the first in colors, after grey ones
            images = np.repeat(images, 3, axis=3)
        images[index] = image
    assert images is not None
    return np.ascontiguousarray(images.transpose(0, 3, 1, 2))


def _decode(picture: Picture, size: int | None) -> NDArray[np.uint8]:
    """Return one picture as `(H, W, 1)` or `(H, W, 3)`, upright."""
    try:
        from PIL import Image, ImageOps
    except ImportError as error:
        raise MissingEnvironmentError(
            "images are read with Pillow, which is not installed; run: pip install 'decentral[data]'"
        ) from error
    try:
        with warnings.catch_warnings(), Image.open(picture.source) as opened:
            warnings.simplefilter("ignore")  # of metadata, and of pictures that are large but allowed
            image = _to_levels(ImageOps.exif_transpose(opened))
            if size is not None:
                image = ImageOps.fit(image, (size, size), Image.Resampling.BILINEAR)
    except Exception as error:  # Pillow's decoders raise errors of many kinds
        raise ConfigError(
            f"{picture.name}: not a readable image ({type(error).__name__}); replace or remove it"
        ) from error
    levels = np.asarray(image, np.uint8)
    return levels.reshape(*levels.shape[:2], -1)


def _to_levels(image: "Image.Image") -> "Image.Image":
    """Convert a picture to 8 bits per channel, grey or in colors, on white where it is transparent."""
    from PIL import Image

    mode = "L" if image.mode in GREY_MODES else "RGB"
    if image.mode.startswith("I"):  # 16 bits, which Pillow would cut off at 255
        levels = np.asarray(image, np.int64)
        return Image.fromarray((levels >> 8 if levels.max() > 255 else levels).clip(0, 255).astype(np.uint8))
    if image.mode in ("LA", "RGBA", "PA") or "transparency" in image.info:
        colors = image.convert("RGBA")
        white = Image.new("RGBA", colors.size, "white")
        return Image.alpha_composite(white, colors).convert(mode)
    return image.convert(mode)
