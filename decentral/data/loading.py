"""Load training and test samples with their loss, from every source in one format.

`quadratics` is the only source with a known optimum. Node i has the objective

    f_i(x) = 1/2 ||A_i x - b_i||^2,   A_i = U_i diag(sqrt(linspace(mu, L, d))) V_i^T,   b_i = A_i x* - A_i^{-T} h_i

with U_i, V_i random orthogonal, ||x*|| = 1, and h_i normal, centered over the nodes and scaled to mean_i ||h_i||^2 =
zeta^2. Then grad f_i(x*) = h_i, so x* minimizes the mean of the f_i exactly (after the test problem of Vogels et al.
2021, arXiv:2110.04175). As samples: row r of node i is (sqrt(d) A_i[r], sqrt(d) b_i[r]), so that half the mean squared
error over a node's d rows is f_i.
"""

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral import config
from decentral.data import text
from decentral.data.data_files import digest_files, resolve_path
from decentral.data.dataset import Data, half_mean_squared_error
from decentral.data.digits import read_digits, read_mnist_5k
from decentral.data.libsvm_data import load_libsvm
from decentral.data.raw_images import RawImages, shrink_images, standardize_images
from decentral.data.readers.cifar import CIFAR10, CIFAR100, read_cifar
from decentral.data.readers.mnist import read_mnist
from decentral.data.targets import TargetKind
from decentral.data.user_data import load_user_data
from decentral.errors import ConfigError
from decentral.seeding import build_generator

if TYPE_CHECKING:
    from decentral.data.site_data import Sites

LARGEST_QUADRATICS = 1 << 31
"""Maximum number of elements in all A_i together: 16 GiB in float64."""


def load_data(
    section: config.Data,
    nodes: int,
    seed: int,
    folder: Path,
    dtype: torch.dtype,
    targets: TargetKind | None = None,
    workers: int = 0,
    origin: str | int | None = None,
) -> Data:
    """Load the data of an experiment.

    Args:
        section: section `data` of the experiment.
        nodes: number of nodes; `quadratics` has one objective for each.
        seed: the run's seed, which only `quadratics` and the order of streams depend on.
        folder: folder of the experiment file, for relative paths and the user's own module.
        dtype: type of floating inputs and targets.
        targets: kind of the targets in the user's own data; inferred if None.
        workers: number of processes that load samples, if the user's function returns data sets.
        origin: column of a table that names the origin of each row.

    Raises:
        ConfigError: files, options or the user's function are invalid.
        MissingEnvironmentError: the package with the data is not installed.
    """
    loader = LOADERS[_UNNAMED.get(type(section), section.name)]
    options = {"nodes": nodes, "seed": seed, "folder": folder, "dtype": dtype, "targets": targets}
    try:
        data = loader(section, **options, workers=workers, origin=origin)
    except ConfigError as error:
        if error.at is None:  # readers of files do not know where the experiment names them
            error.at = (*section.path, "root") if "root" in type(section).model_fields else section.path
        raise
    if workers and isinstance(data.train_inputs, Tensor):
        raise ConfigError(f"found {workers}, but data {section.name} is held in memory; remove workers", ("workers",))
    return data


def _digits(section: config.Digits, *, dtype: torch.dtype, **_: Any) -> Data:
    return standardize_images(read_digits(section.test_fraction), dtype, section.standardize_by)


def _mnist_5k(section: config.MNIST5k, *, dtype: torch.dtype, **_: Any) -> Data:
    return standardize_images(read_mnist_5k(section.test_fraction), dtype, section.standardize_by)


def _mnist(section: config.MNIST, *, folder: Path, dtype: torch.dtype, **_: Any) -> Data:
    raw = read_mnist(resolve_path(folder, section.root), section.split)
    return standardize_images(raw, dtype, section.standardize_by)


def _fashion_mnist(section: config.FashionMNIST, *, folder: Path, dtype: torch.dtype, **_: Any) -> Data:
    path = _find_packaged(section, folder, "dataset-fashion-mnist").resolve()
    raw = _read_shrunk(path, section.size, tuple(file.stat().st_mtime_ns for file in sorted(path.rglob("*ubyte*"))))
    return standardize_images(raw, dtype, section.standardize_by)


@lru_cache(maxsize=1)  # a comparison needs them for each seed
def _read_shrunk(path: Path, size: int, _versions: tuple[int, ...]) -> RawImages:
    return shrink_images(read_mnist(path), size)


def _find_packaged(section: config.FashionMNIST | config.GCIDE, folder: Path, package: str, file: str = "") -> Path:
    """Return the section's folder, or a file in it, which a package of Debian installs."""
    path = resolve_path(folder, section.root) / file
    if not path.exists():
        raise ConfigError(
            f"{path}: not found; run `apt install {package}` (Debian, Ubuntu), or set root to a folder with its files"
        )
    return path


def _cifar10(section: config.CIFAR10, *, folder: Path, dtype: torch.dtype, **_: Any) -> Data:
    return standardize_images(read_cifar(resolve_path(folder, section.root), CIFAR10), dtype, section.standardize_by)


def _cifar100(section: config.CIFAR100, *, folder: Path, dtype: torch.dtype, **_: Any) -> Data:
    raw = read_cifar(resolve_path(folder, section.root), CIFAR100[section.labels])
    return standardize_images(raw, dtype, section.standardize_by)


def _quadratics(section: config.Quadratics, *, nodes: int, seed: int, dtype: torch.dtype, **_: Any) -> Data:
    _check_quadratics(section, nodes)
    d = section.dimension
    optimum = build_generator(seed, -1, "optimum").standard_normal(d)
    optimum /= np.linalg.norm(optimum)
    a, b = np.empty((nodes, d, d)), np.empty((nodes, d))
    scales = np.sqrt(np.linspace(section.mu, section.smoothness, d))
    for node, h in enumerate(_gradients_at_optimum(section, nodes, seed)):
        rng = build_generator(seed, node, "quadratics")
        u, v = _orthogonal(rng, d), _orthogonal(rng, d)
        a[node] = u * scales @ v.T
        b[node] = u @ (scales * (v.T @ optimum) - (v.T @ h) / scales)  # A^{-T} = U diag(1/scales) V^T
    inputs, targets = (torch.from_numpy(np.sqrt(d) * rows).to(dtype) for rows in (a.reshape(-1, d), b.reshape(-1)))
    shards = torch.arange(nodes * d, device="cpu").view(nodes, d).unbind()
    minimizer = torch.from_numpy(optimum).to(dtype)
    return Data(inputs, targets, inputs, targets, half_mean_squared_error, None, shards, minimizer)


def _check_quadratics(section: config.Quadratics, nodes: int) -> None:
    if section.mu > section.smoothness:
        raise ConfigError(
            f"mu is {section.mu:g} and smoothness {section.smoothness:g}; mu must not exceed smoothness",
            (*section.path, "mu"),
        )
    if nodes * section.dimension**2 > LARGEST_QUADRATICS:
        raise ConfigError(
            f"{nodes} matrices of {section.dimension} x {section.dimension} have more than {LARGEST_QUADRATICS:,} "
            "elements; lower dimension or nodes",
            (*section.path, "dimension"),
        )


def _gradients_at_optimum(section: config.Quadratics, nodes: int, seed: int) -> NDArray[np.float64]:
    """Draw h, `(nodes, d)`, with mean zero and mean squared norm zeta^2; zero for a single node."""
    h = np.stack(
        [build_generator(seed, node, "heterogeneity").standard_normal(section.dimension) for node in range(nodes)]
    )
    if nodes == 1 or section.zeta2 == 0:
        return np.zeros_like(h)
    h -= h.mean(axis=0)
    scaled: NDArray[np.float64] = h * np.sqrt(section.zeta2 / np.square(h).sum(axis=1).mean())
    return scaled


def _orthogonal(rng: np.random.Generator, d: int) -> NDArray[np.float64]:
    """Draw a uniform orthogonal matrix (Mezzadri 2007, arXiv:math-ph/0609050): QR with a positive diagonal of R."""
    q, r = np.linalg.qr(rng.standard_normal((d, d)))
    uniform: NDArray[np.float64] = q * np.sign(np.diag(r))
    return uniform


def _pydoc_topics(section: config.PydocTopics, **_: Any) -> Data:
    texts = text.load_pydoc_topics()
    try:
        windows = _cut_windows_once(tuple(texts.items()), section.context, section.test_fraction)
    except ValueError as error:
        raise ConfigError(f"{error}; lower context", (*section.path, "context")) from error
    return _build_text_data(windows, {"pydoc_data.topics": f"sha256 {text.compute_digest(texts)}"}, list(texts))


@lru_cache(maxsize=1)  # a comparison needs them for each seed, and its limit for each budget
def _cut_windows_once(texts: tuple[tuple[str, str], ...], context: int, test_fraction: float) -> text.TextWindows:
    return text.cut_windows(dict(texts), context, test_fraction)


def _gcide(section: config.GCIDE, *, folder: Path, **_: Any) -> Data:
    path = _find_packaged(section, folder, "dict-gcide", "gcide.dict.dz")
    return _build_text_data(text.read_dictionary(path, section.context), {path.name: digest_files([path])})


def _build_text_data(windows: text.TextWindows, versions: dict[str, str], names: list[str] | None = None) -> Data:
    return Data(
        windows.train[:, :-1].contiguous(),
        windows.train[:, 1:].contiguous(),
        windows.test[:, :-1].contiguous(),
        windows.test[:, 1:].contiguous(),
        text.next_character_loss,
        classes=len(windows.vocabulary),
        origins=windows.origins,
        class_names=text.name_characters(windows.vocabulary),
        origin_names=names,
        versions=versions,
    )


def _load_path(section: config.TableFile | config.DataFolder, **options: Any) -> Data:
    from decentral.data.file_data import load_folder, load_table_file  # only these need pyarrow

    if isinstance(section, config.DataFolder):
        return load_folder(section, **options)
    if section.standardize_by == "test" and not section.is_local:
        from decentral.data.public_encoding import load_by_test_rows

        return load_by_test_rows(section, *(options[key] for key in ("folder", "dtype", "targets", "origin")))
    if section.is_local:
        return open_sites(section, *(options[key] for key in ("nodes", "folder", "dtype", "targets"))).load_all()
    return load_table_file(section, **options)


def open_sites(
    section: config.TableFile, nodes: int, folder: Path, dtype: torch.dtype, targets: TargetKind | None
) -> "Sites":
    """Return the sites of local data, whose tables are yet to be loaded; see `load_data`."""
    from decentral.data.site_data import Sites  # needs pyarrow

    if section.standardize_by == "test":
        problem = "found test, but sites standardize by the training rows of all sites"
        raise ConfigError(f"{problem}; remove standardize_by, or use one table", (*section.path, "standardize_by"))
    return Sites(section, nodes, folder, dtype, targets)


_UNNAMED = {config.OwnCode: config.OWN_CODE, config.TableFile: config.TABLE_FILE, config.DataFolder: config.DATA_FOLDER}
"""Keys of LOADERS for sections that have no fixed name."""

LOADERS: dict[str, Callable[..., Data]] = {
    "digits": _digits,
    "mnist-5k": _mnist_5k,
    "mnist": _mnist,
    "fashion-mnist": _fashion_mnist,
    "cifar10": _cifar10,
    "cifar100": _cifar100,
    "libsvm": load_libsvm,
    "quadratics": _quadratics,
    "pydoc-topics": _pydoc_topics,
    "gcide": _gcide,
    config.TABLE_FILE: _load_path,
    config.DATA_FOLDER: _load_path,
    config.OWN_CODE: load_user_data,
}
