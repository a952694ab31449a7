"""Implements `every` of `optimizer.steps`: functions that all living ranks call at multiples of the job's step.

The script's loop is divided at those steps into several loops of `StepLoop`. So a function runs between two loops,
where no message is in flight and the ranks may average or save, whatever the method and their speeds.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from numbers import Integral

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ConfigError
from decentral.integrations.loop.steps.resumption import Call
from decentral.integrations.loop.steps.step_loop import StepLoop

PeriodicCalls = Mapping[int, Callable[[int], object]]
"""By its period in the job's steps, a function that takes the step."""


def check_calls(calls: object) -> None:
    """Raise ConfigError unless `calls` are valid `PeriodicCalls`."""
    if not isinstance(calls, Mapping) or not all(
        isinstance(period, Integral) and int(period) > 0 and callable(call) for period, call in calls.items()
    ):
        raise ConfigError(
            f"found every={calls!r}; required: a mapping from positive numbers of steps to functions that take the "
            "step, such as every={100: evaluate}"
        )


def iterate_with_calls(
    loop: StepLoop, functions: PeriodicCalls, call: Call, scheduler: LRScheduler | None, optimizers: list[Optimizer]
) -> Iterator[int]:
    """Yield as `StepLoop.iterate` does for a number of steps, and call the functions that are due between passes."""
    assert call.steps is not None
    if loop.is_over:
        return
    with loop.enter_call(call, scheduler, optimizers):
        span = loop.agree_on_span(call.steps)
        steps_done = loop.job_step
        position = span.start
        for end in _iterate_ends(span, functions.keys()):
            yield from loop.iterate_part(end - position, scheduler, optimizers)
            position = end
            if (end > steps_done or not steps_done) and loop.is_with_job():
                for period, function in functions.items():
                    if end % period == 0:
                        function(end)


def _iterate_ends(span: range, periods: Collection[int]) -> Iterator[int]:
    """Yield the multiples of the periods that follow the start of a span, and its end. Step 0 is yielded too."""
    end = span.start
    if span and end == 0:
        yield end
    while end < span.stop:
        end = min([span.stop, *((end // int(period) + 1) * int(period) for period in periods)])
        yield end
