"""Make a node on a real process slow on purpose, for experiments with stragglers.

After each gradient the node sleeps until a slower machine would have finished. It sleeps instead of computing, because
a busy node would also slow the others if there are more nodes than cores.

`experiment/preparation/stragglers.py` builds a `Straggler` from an experiment's `stragglers` and `least_gradient_s`.
A run wraps its gradients with `slow_gradient`. DDP sends within the backward pass, so it uses `slow_step` and
`delay_bucket`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import perf_counter, sleep, thread_time
from typing import NamedTuple

from torch import Tensor

from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.simulator.outages import Slowdowns, compute_end_s
from decentral.runtime.transport.gpu.devices import synchronize


class Straggler:
    """Stretches the computations of one node by sleeping after them.

    Args:
        slowdowns: when the node is slow, in seconds since its first gradient, and by which factor.
        least_s: a faster gradient is stretched to this time, even if the node has no slowdowns. A slowdown multiplies
            the stretched time.
    """

    def __init__(self, slowdowns: Sequence[Slowdowns], least_s: float = 0.0) -> None:
        self._slowdowns = slowdowns
        self._least_s = least_s
        self._start_s: float | None = None
        self._current_step: _StepStart | None = None
        self._stretch = 1.0  # factor that stretched the CPU time of the last DDP step to `least_s`

    @contextmanager
    def slow_down(self, clock: Callable[[], float]) -> Iterator[None]:
        """Make the work within the context take longer; `clock` measures its normal duration."""
        began_s = perf_counter()
        clocked_s = clock()
        if self._start_s is None:
            self._start_s = began_s
        yield
        self._sleep(began_s, max(clock() - clocked_s, self._least_s))

    def _sleep(self, began_s: float, work_s: float) -> None:
        """Sleep until work of `work_s` seconds that began at `began_s` would be done on a slow node."""
        assert self._start_s is not None
        until_s = self._start_s + compute_end_s(began_s - self._start_s, work_s, self._slowdowns)
        sleep(max(until_s - perf_counter(), 0.0))

    def slow_gradient(self, gradient: GradientFunction) -> GradientFunction:
        """Return a function that computes the same gradients, slower in proportion to their wall-clock time."""

        def slowed(at: Tensor, *computation: object) -> object:
            with self.slow_down(perf_counter):
                answer = gradient(at, *computation)
                synchronize(at.device)
            return answer

        return slowed

    @contextmanager
    def slow_step(self) -> Iterator[None]:
        """Slow down a DDP step in proportion to this thread's CPU time: wall time includes waiting for other ranks."""
        began = _StepStart(perf_counter(), thread_time())
        self._current_step = began
        with self.slow_down(thread_time):
            yield
        self._current_step = None
        cpu_s = max(thread_time() - began.cpu_s, 1e-9)
        self._stretch = max(self._least_s / cpu_s, 1.0)

    def delay_bucket(self) -> None:
        """Within `slow_step`, sleep until a slow node would have done the step's work so far.

        Call this before DDP sends a bucket of gradients, so that the other ranks wait for the bucket as for a slow
        node's. The CPU time of the whole step is not known yet, so the work so far is stretched toward `least_s` by the
        factor of the previous step. Outside of `slow_step` this does nothing.
        """
        if self._current_step is not None:
            work_s = (thread_time() - self._current_step.cpu_s) * self._stretch
            self._sleep(self._current_step.wall_s, work_s)


class _StepStart(NamedTuple):
    """When a step began, in wall-clock time and in CPU time of its thread."""

    wall_s: float
    cpu_s: float
