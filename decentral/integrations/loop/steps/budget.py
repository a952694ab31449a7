"""What one call of `optimizer.steps` may spend, and what it has spent."""

from dataclasses import dataclass


@dataclass
class Budget:
    """One call of `steps`, the same at all nodes."""

    call: int = 0  # its number, from 1
    start: int = 0  # the job's step at which it starts in a run from step 0
    end: int = 0  # with `seconds`: the step at which nodes with rounds compare their clocks next
    first: int = 0  # the job's step at which it has really started
    seconds: float | None = None
    done: int = 0  # the job's steps of an asynchronous method since then
