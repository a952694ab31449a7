"""Partition samples among nodes: every sample belongs to exactly one node, and no node is empty.

iid                a random split into equal parts.
dirichlet          for each class c, p_c ~ Dir(alpha 1_n); node i has the share p_ci of the class (Hsu et al. 2019,
                   arXiv:1909.06335; the class-wise draw of Yurochkin et al. 2019, arXiv:1905.12022).
dirichlet-grouped  the split in the code of Lin et al. 2021 (arXiv:2102.04761): see `_grouped_dirichlet`.
shards             sorted by label, cut into equal shards, `per_node` shards to each node (McMahan et al. 2017,
                   arXiv:1602.05629, section 3).
quantity           node i has the share q_i of all samples, q ~ Dir(alpha 1_n) (Li et al. 2022, arXiv:2102.02079).
power-law          the k-th largest share is proportional to k^-exponent; the order of the nodes is random.
natural            whole origins (topics, writers), each to the node with the fewest samples so far.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral import config
from decentral.data.stored_samples import Column, StoredColumn
from decentral.errors import ConfigError
from decentral.seeding import build_generator

Indices = NDArray[np.int64]
Floats = NDArray[np.float64]

MAX_DRAWS = 1000
"""Maximum number of draws to find a split with the minimum size for every node."""


class Samples(NamedTuple):
    """The properties of samples that a split may use."""

    targets: Column  # (N, ...)
    origins: Tensor | None  # (N,) int64


def split_samples(
    section: config.Partition | None, targets: Column, nodes: int, seed: int, origins: Tensor | None = None
) -> tuple[Tensor, ...]:
    """Split N training samples among nodes. Return each node's ascending int64 indices `(N_i,)`, `sum_i N_i = N`.

    Args:
        section: kind of split; iid if None.
        targets: `(N, ...)`; `(N,)` class numbers for splits by class.
        nodes: number of nodes.
        seed: seed of the run.
        origins: `(N,)` numbers of the samples' origins, for natural.

    Raises:
        ConfigError: there are fewer samples than nodes, no classes or origins, or no split that meets the bounds.
    """
    section = section or config.IID(name="iid")
    if len(targets) < nodes:
        raise ConfigError(
            f"{len(targets)} training samples for {nodes} nodes; every node needs at least one: lower nodes",
            section.path,
        )
    parts = PARTITIONS[section.name](section, Samples(targets, origins), nodes, build_generator(seed, -1, "partition"))
    return tuple(torch.from_numpy(np.sort(part)) for part in parts)


def _iid(_section: config.IID, samples: Samples, nodes: int, rng: np.random.Generator) -> list[Indices]:
    return np.array_split(rng.permutation(len(samples.targets)), nodes)


def _dirichlet(section: config.Dirichlet, samples: Samples, nodes: int, rng: np.random.Generator) -> list[Indices]:
    labels = _labels(section, samples)
    classes, sizes = np.unique(labels, return_counts=True)
    cuts = _dirichlet_cuts(section, sizes, nodes, rng)
    members = [rng.permutation(np.flatnonzero(labels == label)) for label in classes]
    by_class = [np.split(of_class, row) for of_class, row in zip(members, cuts, strict=True)]
    return [np.concatenate(parts) for parts in zip(*by_class, strict=True)]


def _dirichlet_cuts(
    section: config.Dirichlet | config.Quantity, sizes: Indices, nodes: int, rng: np.random.Generator
) -> Indices:
    """Draw cuts `(C, nodes - 1)` of classes of `sizes: (C,)` until every node has `min_samples`."""
    if nodes * section.min_samples > sizes.sum():
        raise ConfigError(
            f"{nodes} nodes with at least {section.min_samples} samples each need {nodes * section.min_samples}, "
            f"found {sizes.sum()}; lower min_samples or nodes",
            (*section.path, "min_samples"),
        )
    for _ in range(MAX_DRAWS):
        cuts = _cuts(rng.dirichlet(np.full(nodes, section.alpha), size=len(sizes)), sizes[:, None])
        counts = np.diff(cuts, axis=1, prepend=0, append=sizes[:, None]).sum(axis=0)
        if counts.min() >= section.min_samples:
            return cuts
    raise _too_few_samples_error(section, nodes, section.min_samples, "min_samples")


def _cuts(shares: Floats, sizes: Any) -> Indices:
    """Return the indices `(..., n - 1)` that cut ranges of `sizes` into shares `(..., n)`."""
    # Without 1e-9, shares whose sum is rounded below 1 would give one sample to a node without a share.
    cuts: Indices = (shares.cumsum(axis=-1)[..., :-1] * sizes + 1e-9).astype(np.int64).clip(max=sizes)
    return cuts


def _grouped_dirichlet(
    section: config.GroupedDirichlet, samples: Samples, nodes: int, rng: np.random.Generator
) -> list[Indices]:
    """Split the samples into random chunks, one for each group of nodes and proportional to its size.

    In a group of m nodes with a chunk of S samples, for each class: draw p ~ Dir(alpha 1_m), set p_i = 0 for nodes that
    already have S / m samples or more, and cut the class by p / sum p. Repeat until every node has min_share S / m.
    """
    labels = _labels(section, samples)
    order = rng.permutation(len(labels))
    firsts = [*range(0, nodes, section.group), nodes]
    chunks = np.split(order, [len(order) * first // nodes for first in firsts[1:-1]])
    parts: list[Indices] = []
    for chunk, size in zip(chunks, np.diff(firsts).tolist(), strict=True):
        parts += _split_group(section, chunk, labels[chunk], size, rng)
    return parts


def _split_group(
    section: config.GroupedDirichlet, chunk: Indices, labels: Indices, size: int, rng: np.random.Generator
) -> list[Indices]:
    """Split a chunk of samples `(S,)` with labels `(S,)` among the members of a group."""
    by_class = [chunk[labels == label] for label in np.unique(labels)]
    least = max(1, int(section.min_share * len(chunk) / size))
    for _ in range(MAX_DRAWS):
        parts: list[list[Indices]] = [[] for _ in range(size)]
        counts = np.zeros(size, dtype=np.int64)
        for of_class in by_class:
            shares = rng.dirichlet(np.full(size, section.alpha)) * (counts < len(chunk) / size)
            if not shares.sum() > 0:  # a tiny alpha may give everything to a node that is full
                break
            pieces = np.split(of_class, _cuts(shares / shares.sum(), len(of_class)))
            for part, piece in zip(parts, pieces, strict=True):
                part.append(piece)
            counts += [len(piece) for piece in pieces]
        if counts.sum() == len(chunk) and counts.min() >= least:
            return [np.concatenate(part) for part in parts]
    raise _too_few_samples_error(section, size, least, "min_share")


def _shards(section: config.Shards, samples: Samples, nodes: int, rng: np.random.Generator) -> list[Indices]:
    labels, count = _labels(section, samples), nodes * section.per_node
    if count > len(labels):
        raise ConfigError(
            f"{nodes} nodes with {section.per_node} shards each need at least {count} samples, found {len(labels)}; "
            "lower per_node or nodes",
            (*section.path, "per_node"),
        )
    shuffled = rng.permutation(len(labels))
    shards = np.array_split(shuffled[np.argsort(labels[shuffled], kind="stable")], count)
    assignment = rng.permutation(count).reshape(nodes, section.per_node)
    return [np.concatenate([shards[shard] for shard in assigned]) for assigned in assignment]


def _quantity(section: config.Quantity, samples: Samples, nodes: int, rng: np.random.Generator) -> list[Indices]:
    count = len(samples.targets)
    (cuts,) = _dirichlet_cuts(section, np.array([count]), nodes, rng)  # as if all samples had one class
    return np.split(rng.permutation(count), cuts)


def _power_law(section: config.PowerLaw, samples: Samples, nodes: int, rng: np.random.Generator) -> list[Indices]:
    count = len(samples.targets)
    shares = np.arange(1, nodes + 1, dtype=np.float64) ** -section.exponent
    sizes = np.diff(_cuts(shares / shares.sum(), count), prepend=0, append=count)
    if sizes.min() < section.min_samples:
        raise ConfigError(
            f"power-law(exponent={section.exponent:g}) gives the smallest of {nodes} nodes {sizes.min()} of {count} "
            f"samples; required: {section.min_samples}: lower exponent, min_samples or nodes",
            (*section.path, "exponent"),
        )
    return np.split(rng.permutation(count), rng.permutation(sizes).cumsum()[:-1])


def _natural(section: config.Natural, samples: Samples, nodes: int, rng: np.random.Generator) -> list[Indices]:
    if samples.origins is None:
        raise ConfigError(
            "partition 'natural' needs the origins of samples, which this data does not have; use pydoc-topics, a "
            "decentral Data with origins, or a table with the `column` that names them",
            section.path,
        )
    origins = samples.origins.numpy(force=True)
    names, sizes = np.unique(origins, return_counts=True)
    if len(names) < nodes:
        raise ConfigError(
            f"{len(names)} origins for {nodes} nodes; every node needs one of its own: lower nodes", section.path
        )
    is_fixed = section.column is not None  # a node is then the same site at every seed
    shuffled = np.arange(len(names)) if is_fixed else rng.permutation(len(names))
    counts, owner = np.zeros(nodes, dtype=np.int64), np.empty(len(names), dtype=np.int64)
    for origin in shuffled[np.argsort(-sizes[shuffled], kind="stable")]:
        owner[origin] = counts.argmin()
        counts[owner[origin]] += sizes[origin]
    by_first_origin = np.unique(owner, return_index=True)[1].argsort().argsort()
    holder = (by_first_origin if is_fixed else rng.permutation(nodes))[owner][np.searchsorted(names, origins)]
    return [np.flatnonzero(holder == node) for node in range(nodes)]


def _labels(section: config.Dirichlet | config.GroupedDirichlet | config.Shards, samples: Samples) -> Indices:
    targets = samples.targets
    if isinstance(targets, StoredColumn):
        raise ConfigError(
            f"partition {section.name!r} splits by class, but the targets are not known without loading every sample; "
            "give the data set an attribute `targets` with those of all samples, or use partition iid",
            section.path,
        )
    if targets.is_floating_point() or targets.ndim != 1:
        raise ConfigError(
            f"partition {section.name!r} splits by class, but the targets are {targets.dtype} of shape "
            f"{tuple(targets.shape)}; it needs one integer class per sample: use partition iid",
            section.path,
        )
    labels: Indices = targets.numpy(force=True).astype(np.int64)
    return labels


def _too_few_samples_error(
    section: config.Dirichlet | config.GroupedDirichlet | config.Quantity, nodes: int, least: int, key: str
) -> ConfigError:
    return ConfigError(
        f"{section.name}(alpha={section.alpha:g}) left one of {nodes} nodes with fewer than {least} samples "
        f"in each of {MAX_DRAWS} draws; raise alpha, or lower {key} or nodes",
        (*section.path, "alpha"),
    )


PARTITIONS: dict[str, Callable[[Any, Samples, int, np.random.Generator], list[Indices]]] = {
    "iid": _iid,
    "dirichlet": _dirichlet,
    "dirichlet-grouped": _grouped_dirichlet,
    "shards": _shards,
    "quantity": _quantity,
    "power-law": _power_law,
    "natural": _natural,
}
