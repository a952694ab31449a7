"""Load minibatches of a data set by index, in this process or ahead in worker processes, with the same result.

Random transforms draw from the global generators of torch, NumPy and Python. These are seeded for each minibatch, and
put back afterwards, so that neither the number of workers nor the order of loading changes what a minibatch holds.
"""

import multiprocessing
import os
import random
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate

from decentral.config.user_code import describe_error
from decentral.data.readers.array_archives import TARGETS
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.seeding import GLOBAL_GENERATOR_LOCK

Pair = tuple[Tensor, Tensor]
PARENT_CHECK_S = 0.2


class SampleLoader:
    """Loads samples of several data sets.

    Args:
        datasets: map-style data sets, whose samples are (input, target).
        workers: number of processes; 0 to load in this one.
        name: name of the data, for errors.
    """

    def __init__(self, datasets: Sequence[Any], workers: int, name: str) -> None:
        self._datasets, self.workers, self._name = datasets, workers, name
        self._pool: ProcessPoolExecutor | None = None

    def request(self, part: int, indices: Tensor, seed: int) -> Callable[[], Pair]:
        """Begin to load samples of the data set number `part`, and return a function that waits for them.

        It returns inputs `(b, ...)` and targets `(b, ...)`. Without workers, it loads them itself.

        Raises:
            ConfigError: by that function, if the data set fails or its samples do not fit together.
            MissingEnvironmentError: by that function, if a worker was killed.
        """
        if self.workers and self._pool is None and sys.platform != "linux":
            self._try_spawning()
        if not self.workers:
            return lambda: _to_tensors(_load(self._datasets[part], indices.tolist(), seed), self._name)
        with warnings.catch_warnings():  # newer versions of Python warn of any fork beside threads
            warnings.simplefilter("ignore", DeprecationWarning)
            future = self._start().submit(_load_in_worker, part, indices.tolist(), seed)

        def wait() -> Pair:
            try:
                return _to_tensors(future.result(), self._name)
            except BrokenProcessPool as error:
                raise MissingEnvironmentError(
                    f"a worker that loads {self._name} was killed, perhaps for lack of memory; use fewer workers"
                ) from error

        return wait

    def _try_spawning(self) -> None:
        """Start a worker that is not forked. If it cannot be sent the data sets, do without workers."""
        pool = self._start()
        try:
            pool.submit(int)
        except Exception as error:  # noqa: BLE001  whatever the user's objects raise when they are pickled
            pool.shutdown()
            self._pool, self.workers = None, 0
            warnings.warn(
                f"{self._name} cannot be pickled for workers, which are forked only on Linux ({error}); each rank "
                "loads it itself",
                stacklevel=2,
            )

    def _start(self) -> ProcessPoolExecutor:
        if self._pool is None:
            # A fork has the data set already, and needs no pickle of it, which lambdas in transforms do not have.
            context = multiprocessing.get_context("fork" if sys.platform == "linux" else "spawn")
            arguments = (self._datasets, os.getpid())
            self._pool = ProcessPoolExecutor(self.workers, context, _begin_worker, arguments)
        return self._pool


_datasets_of_worker: Sequence[Any] = ()


def _begin_worker(datasets: Sequence[Any], parent: int) -> None:
    global _datasets_of_worker
    _datasets_of_worker = datasets
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its workers
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if sys.platform == "linux":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    torch.set_num_threads(1)  # threads of OpenMP do not survive a fork
    threading.Thread(target=_end_with_parent, args=(parent,), daemon=True).start()


def _end_with_parent(parent: int) -> None:
    """End this worker when its parent is gone, or sends it SIGTERM.

    A scheduler sends SIGTERM to all processes of a job, and the parent then needs its workers until its checkpoint.
    """
    while os.getppid() == parent and _wait_for_sender() != parent:
        pass
    os._exit(1)


def _wait_for_sender() -> int | None:
    """Wait a moment for SIGTERM, and return the process that has sent it. Only Linux tells that."""
    if sys.platform != "linux":
        time.sleep(PARENT_CHECK_S)
        return None
    received = signal.sigtimedwait({signal.SIGTERM}, PARENT_CHECK_S)
    return None if received is None else received.si_pid


def _load_in_worker(part: int, indices: list[int], seed: int) -> Any:
    return _load(_datasets_of_worker[part], indices, seed)


def _load(dataset: Any, indices: list[int], seed: int) -> Any:
    """Load samples as arrays, which take no shared memory on their way to another process; or return what is wrong."""
    with GlobalGenerators(seed):
        samples = []
        for index in indices:
            try:
                samples.append(split_sample(dataset[index]))
            except Exception as error:  # noqa: BLE001  one that cannot be pickled would end the worker
                return f"sample {index} cannot be loaded: {describe_error(error)}"
    return _collate(samples)


def split_sample(sample: Any) -> tuple[Any, Any]:
    """Return the input and the target of a sample, which may have them by name.

    Raises:
        TypeError: it has no two parts.
    """
    if isinstance(sample, Mapping):
        names = [name for name in sample if str(name).lower() in TARGETS]
        if len(sample) == 2 and len(names) == 1:
            return next(value for name, value in sample.items() if name != names[0]), sample[names[0]]
        raise TypeError(f"found a mapping with {', '.join(map(str, sample))}; required: (input, target)")
    if not isinstance(sample, tuple | list) or len(sample) != 2:
        size = f" of {len(sample)}" if isinstance(sample, tuple | list) else ""
        raise TypeError(f"found a {type(sample).__name__}{size}; required: (input, target)")
    return sample[0], sample[1]


def collate_pairs(samples: list[tuple[Any, Any]], name: str) -> Pair:
    """Stack samples to inputs `(b, ...)` and targets `(b, ...)`.

    Raises:
        ConfigError: they do not fit together; `name` is that of the data.
    """
    return _to_tensors(_collate(samples), name)


def _to_tensors(found: Any, name: str) -> Pair:
    if isinstance(found, str):
        raise ConfigError(f"{name}: {found}")
    return torch.from_numpy(found[0]), torch.from_numpy(found[1])


def _collate(samples: list[tuple[Any, Any]]) -> Any:
    """Return two arrays, or text on what is wrong."""
    arrays = []
    for part, values in zip(("inputs", "targets"), zip(*samples, strict=True), strict=True):
        shapes = sorted({tuple(value.shape) for value in values if hasattr(value, "shape")})
        if len(shapes) > 1:
            return f"its {part} have different shapes, such as {shapes[0]} and {shapes[1]}; change them in a transform"
        try:
            stacked = default_collate(list(values))
        except (TypeError, RuntimeError):
            stacked = None
        if not isinstance(stacked, Tensor) or stacked.is_complex():
            kind = type(values[0]).__name__
            return f"its {part} are of type {kind}; required: tensors or numbers, as torchvision's ToTensor returns"
        arrays.append(stacked.detach().numpy())
    return tuple(arrays)


class GlobalGenerators:
    """A private stream of random numbers for code that draws from the global generators of torch, NumPy and Python."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._states: tuple[Any, Any, Any] | None = None

    def __enter__(self) -> None:
        """Let the global generators continue this stream, until the context ends."""
        GLOBAL_GENERATOR_LOCK.acquire()
        self._outer = _get_states()
        if self._states is None:
            torch.default_generator.manual_seed(self._seed)
            np.random.seed(self._seed % 2**32)
            random.seed(self._seed)
        else:
            _set_states(self._states)

    def __exit__(self, *_: object) -> None:
        self._states = _get_states()
        _set_states(self._outer)
        GLOBAL_GENERATOR_LOCK.release()


def _get_states() -> tuple[Any, Any, Any]:
    return torch.default_generator.get_state(), np.random.get_state(), random.getstate()


def _set_states(states: tuple[Any, Any, Any]) -> None:
    torch.default_generator.set_state(states[0])
    np.random.set_state(states[1])
    random.setstate(states[2])
