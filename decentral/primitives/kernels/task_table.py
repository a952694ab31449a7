"""Lets one launch work on many tasks of different sizes, such as all parameters of a bucket.

A table on the device has a row for each task: the number of its first program, and then its fields. Each program finds
its task by bisection, so the table's size does not depend on the number of elements.
"""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from decentral.primitives.kernels.launch import kernel, launch, tl


class TaskTable:
    """Tasks whose fields do not change from launch to launch. Several streams may launch them at once.

    Args:
        fields: `(tasks, fields)`.
        programs: `(tasks,)`, how many each task takes.
    """

    def __init__(self, fields: NDArray[np.int64], programs: NDArray[np.int64], device: torch.device) -> None:
        bounds = np.concatenate([[0], np.cumsum(programs)])
        self._bounds: list[int] = bounds.tolist()
        table = torch.from_numpy(np.column_stack([bounds[:-1], fields])).contiguous()
        self._table = table.to(device, non_blocking=True)

    def launch(self, function: Any, first: int, stop: int, *arguments: Any, **constants: Any) -> None:
        """Launch a kernel once for the tasks from `first` to `stop`. Its first arguments are those of `find_task`."""
        if programs := self._bounds[stop] - self._bounds[first]:
            launch(function, programs, self._table.device, self._table, first, stop, *arguments, **constants)


@kernel
def find_task(table: tl.tensor, low: tl.tensor, high: tl.tensor, FIELDS: tl.constexpr) -> tl.tuple:
    """Return a pointer to the fields of this program's task, and the program's index within it, in 64 bits."""
    program = tl.load(table + low * (FIELDS + 1)) + tl.program_id(0)
    while high - low > 1:
        middle = (low + high) // 2
        has_begun = tl.load(table + middle * (FIELDS + 1)) <= program
        low = tl.where(has_begun, middle, low)
        high = tl.where(has_begun, high, middle)
    row = table + low * (FIELDS + 1)
    return row + 1, program - tl.load(row)
