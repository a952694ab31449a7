"""The sections by which the nodes' data differ: `partition:` deals the samples, and `shift:` changes their features."""

from typing import Annotated, Literal

from pydantic import Field

from decentral.config.section import ByName, NameShorthand, Section


class IID(Section):
    """A random split into parts of equal size (within one sample)."""

    name: Literal["iid"]


class Dirichlet(Section):
    """Each class is spread over the nodes by its own draw from Dirichlet(alpha)."""

    name: Literal["dirichlet"]
    alpha: float = Field(1.0, gt=0, le=1e6)
    """Small alpha: few classes on each node. Large alpha: nearly iid."""
    min_samples: int = Field(2, ge=1)
    """Resample until every node holds at least this many samples."""


class Shards(Section):
    """Samples sorted by label and cut into equal shards, which are assigned to the nodes (McMahan et al. 2017)."""

    name: Literal["shards"]
    per_node: int = Field(2, ge=1)
    """Shards per node: about the number of classes on it."""


class GroupedDirichlet(Section):
    """The Dirichlet split in the code of the quasi-global momentum paper (Lin et al. 2021), with bounded sizes.

    Each group of `group` nodes gets a random part of the samples, in proportion to its size. Within a group, a draw
    from Dirichlet(alpha) spreads each class over the nodes that are still below the average size.
    """

    name: Literal["dirichlet-grouped"]
    alpha: float = Field(1.0, gt=0, le=1e6)
    """Small alpha: few classes on each node. Large alpha: nearly iid."""
    group: int = Field(10, ge=1)
    """Nodes per group; the last group has the rest."""
    min_share: float = Field(0.5, ge=0, lt=1)
    """Resample until every node holds at least this fraction of the average number of samples."""


class Quantity(Section):
    """Quantity skew: the nodes' sizes are drawn from Dirichlet(alpha), the classes are iid (Li et al. 2022)."""

    name: Literal["quantity"]
    alpha: float = Field(1.0, gt=0, le=1e6)
    """With a small alpha, few nodes hold nearly everything."""
    min_samples: int = Field(2, ge=1)
    """Resample until every node holds at least this many samples."""


class PowerLaw(Section):
    """Quantity skew: the size of the k-th largest node is proportional to k^-exponent, and the classes are iid."""

    name: Literal["power-law"]
    exponent: float = Field(1.0, ge=0, le=10)
    """0: equal sizes. 1: the second node holds half of what the first holds."""
    min_samples: int = Field(2, ge=1)
    """Minimum samples of the smallest node; a split with fewer is an error."""


class Natural(Section):
    """All samples of one origin (a topic, a writer) on one node, with nodes of about equal size."""

    name: Literal["natural"]
    column: str | int | None = None
    """Column of a table that names each row's origin, such as its site; it is not used as an input. Each node is then
    tested on the rows of its own origins."""


Partition = Annotated[
    IID | Dirichlet | GroupedDirichlet | Shards | Quantity | PowerLaw | Natural, ByName, NameShorthand
]


class ImageShift(Section):
    """Each node gets its own rotation, contrast, brightness and noise of the images, fixed for the run."""

    name: Literal["images"]
    rotation: float = Field(0.0, ge=0, le=180)
    """Degrees; each node's angle is drawn from -rotation to rotation."""
    contrast: float = Field(0.0, ge=0, lt=1)
    """Each node's pixels are multiplied by a factor from 1 - contrast to 1 + contrast."""
    brightness: float = Field(0.0, ge=0, le=10)
    """Each node's pixels are shifted by a number from -brightness to brightness, in standard deviations."""
    noise: float = Field(0.0, ge=0, le=10)
    """Each image gets normal noise, with a standard deviation that is drawn for each node from 0 to noise."""
    test: bool = False
    """Whether the nodes' own models, but never their average, are tested on shifted samples."""


class AffineShift(Section):
    """Each node gets its own scale and offset of the features, fixed for the run: x <- exp(s) x + t."""

    name: Literal["affine"]
    scale: float = Field(0.0, ge=0, le=5)
    """Standard deviation of s, drawn for each node and feature."""
    offset: float = Field(0.0, ge=0, le=100)
    """Standard deviation of t, drawn for each node and feature."""
    test: bool = False
    """Whether the nodes' own models, but never their average, are tested on shifted samples."""


Shift = Annotated[ImageShift | AffineShift, ByName, NameShorthand]
