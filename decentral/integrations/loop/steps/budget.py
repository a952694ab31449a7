"""The budget of one call of `optimizer.steps`, in steps or in seconds. `StepLoop` creates and updates it."""

from dataclasses import dataclass


@dataclass
class Budget:
    """Where one call of `optimizer.steps` starts and ends. All nodes have the same budget.

    Steps are those of the job (`StepLoop.job_step`). A node that rejoins takes these fields from a neighbor.

    Attributes:
        call: number of the call among the optimizer's calls, from 1; 0 before the first call.
        start: the step at which the call starts if the script runs from step 0.
        end: the step at which the call ends. With `seconds` and a synchronous method, it is the step at which the nodes
            next compare their clocks.
        first: the step at which the call has really started; after a load, it may differ from `start`.
        seconds: the time that the call may take; None if the budget is a number of steps.
        done: number of steps since `first`; counted only for an asynchronous method.
    """

    call: int = 0
    start: int = 0
    end: int = 0
    first: int = 0
    seconds: float | None = None
    done: int = 0
