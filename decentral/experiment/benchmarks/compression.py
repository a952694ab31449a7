"""Time compressors against a copy of the same vector, interleaved in one run, on one CPU core or a GPU.

On a CPU, times are CPU seconds of this thread: other processes matter only by the memory bandwidth that they use. On a
GPU, CUDA events measure from the start of the first kernel to the end of the last, with the gaps in between. Each
compressor encodes the difference between a vector and a reference. Both are normally distributed, and the reference
has a tenth of the vector's scale.
"""

import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from math import isqrt
from pathlib import Path
from statistics import median
from time import thread_time
from typing import Any

import torch
from torch import Tensor

from decentral.compression import Compressor, RandomKey, Space, build_compressor
from decentral.config.registry import COMPRESSORS
from decentral.interface.peer import Block, Layout

SUBJECTS: dict[str, Mapping[str, Any]] = {
    "none": {"name": "none"},
    "bf16": {"name": "bf16"},
    "fp16": {"name": "fp16"},
    "int8, blocks of 512": {"name": "int8"},
    "qsgd, 8 bits": {"name": "qsgd", "bits": 8},
    "qsgd, 4 bits": {"name": "qsgd", "bits": 4},
    "qsgd, 2 bits": {"name": "qsgd", "bits": 2},
    "2 bits, inf-norm, blocks of 512": {"name": "qsgd", "bits": 2, "norm": "inf", "block": 512},
    "natural": {"name": "natural"},
    "sign": {"name": "sign"},
    "top-k, 1 %": {"name": "top-k"},
    "top-k, 1 %, int8 values": {"name": "top-k", "values": {"name": "int8"}},
    "threshold, 1 %": {"name": "threshold"},
    "block-top-k, 1 of 128": {"name": "block-top-k"},
    "random-k, 1 %, shared": {"name": "random-k"},
    "random-k, 1 %, own": {"name": "random-k", "shared": False},
    "sketch, 1 %": {"name": "sketch"},
    "low-rank, rank 1": {"name": "low-rank"},
    "low-rank, rank 4": {"name": "low-rank", "rank": 4},
}
# Every other registered compressor is timed with its default options.
SUBJECTS |= {name: {"name": name} for name in COMPRESSORS.keys() - {options["name"] for options in SUBJECTS.values()}}


@dataclass(frozen=True)
class PassTiming:
    """Time of one pass over a vector."""

    median_ms: float
    min_ms: float
    max_ms: float
    gb_s: float  # gigabytes of the vector per second, at the median time
    over_copy: float  # the median time divided by the time of a copy

    @classmethod
    def from_seconds(cls, seconds: Sequence[float], copy_s: float, vector_bytes: int) -> "PassTiming":
        """Summarize repeated timings of a pass; `copy_s` is the time to copy the same vector."""
        median_s = median(seconds)
        return cls(
            median_ms=1e3 * median_s,
            min_ms=1e3 * min(seconds),
            max_ms=1e3 * max(seconds),
            gb_s=vector_bytes / median_s / 1e9,
            over_copy=median_s / copy_s,
        )


@dataclass(frozen=True)
class _Subject:
    """A compressor with the vectors that it is timed on."""

    compressor: Compressor
    x: Tensor
    start: Tensor  # the reference is reset to this before each encoding
    reference: Tensor
    message: Tensor

    def time_encode(self, turn: int) -> float:
        """Return the seconds to encode a difference and update the reference."""
        self.reference.copy_(self.start)
        key = RandomKey(0, turn, 0)
        return _time_action(
            lambda: self.compressor.encode_difference(self.x, self.reference, self.message, key), self.x.device
        )

    def time_add(self, turn: int) -> float:
        """Return the seconds to check, decode and add a message."""
        messages = {1: self.message}
        key = RandomKey(0, turn, 0)
        return _time_action(lambda: self.compressor.add(self.reference, {1: 0.5}, messages, key), self.x.device)


def _time_action(action: Callable[[], object], device: torch.device) -> float:
    """Return the seconds that an action takes: this thread's CPU time, or on a GPU the time between CUDA events."""
    if device.type == "cpu":
        before = thread_time()
        action()
        return thread_time() - before
    with torch.cuda.device(device):
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()
        start.record()
        action()
        end.record()
        end.synchronize()
        return 1e-3 * float(start.elapsed_time(end))


def bench_compress(
    parameters: int, repetitions: int, dtype: torch.dtype, names: Sequence[str], device: torch.device
) -> dict[str, Any]:
    """Time compressors, and return the document that `bench compress` prints.

    Args:
        parameters: length of the vectors.
        repetitions: number of timings of each compressor.
        dtype: type of the vectors.
        names: keys of SUBJECTS; empty for all.
        device: device of the vectors.
    """
    generator = torch.Generator().manual_seed(0)
    x, start = (torch.randn(parameters, dtype=dtype, generator=generator, device="cpu").to(device) for _ in range(2))
    start *= 0.1
    reference = torch.empty_like(x)
    space = Space.of(x, square_layout(parameters))
    subjects = {}
    for name in names or SUBJECTS:
        compressor = build_compressor(SUBJECTS[name], space)
        subjects[name] = _Subject(compressor, x, start, reference, compressor.allocate_message(device))
        subjects[name].time_encode(0)  # warm-up
        subjects[name].time_add(0)
    copies: list[float] = []
    encodings: dict[str, list[float]] = {name: [] for name in subjects}
    additions: dict[str, list[float]] = {name: [] for name in subjects}
    for turn in range(repetitions):
        for name, subject in subjects.items():
            copies.append(_time_action(lambda: reference.copy_(x), device))
            encodings[name].append(subject.time_encode(turn))
            additions[name].append(subject.time_add(turn))
    copy_s = median(copies)
    return {
        "parameters": parameters,
        "dtype": str(dtype).removeprefix("torch."),
        "repetitions": repetitions,
        "clock": "CPU time of one thread" if device.type == "cpu" else "CUDA events",
        "machine": read_processor_name() if device.type == "cpu" else torch.cuda.get_device_name(device),
        "device": device.type,
        "copy": asdict(PassTiming.from_seconds(copies, copy_s, x.nbytes)),
        "subjects": [
            {
                "name": name,
                "bytes": subject.compressor.message_bytes,
                "ratio": x.nbytes / subject.compressor.message_bytes,
                "encode": asdict(PassTiming.from_seconds(encodings[name], copy_s, x.nbytes)),
                "add": asdict(PassTiming.from_seconds(additions[name], copy_s, x.nbytes)),
            }
            for name, subject in subjects.items()
        ],
    }


def square_layout(parameters: int) -> Layout:
    """Lay out a vector as the largest square matrix that fits and a rest, for compressors that work on matrices."""
    side = isqrt(parameters)
    rest = parameters - side * side
    matrix = Block("matrix", (side, side), 0)
    return (matrix, Block("rest", (rest,), side * side)) if rest else (matrix,)


def read_processor_name() -> str:
    """Return the processor's name as the system reports it."""
    cpus = Path("/proc/cpuinfo")
    lines = cpus.read_text().splitlines() if cpus.exists() else []
    named = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return named[0] if named else platform.processor() or platform.machine()
