"""Wraps a user's training loop: the algorithm awaits its gradient while the user's code computes it.

Begin with `job.py` and `api.py`, which have the public functions. `session.py` wraps a model, and the loop steps
`optimizer.py`.

    arguments/      what `wrap` makes of its arguments
    model/          the module as one vector, and the average of all nodes' models
    optimizers/     the user's optimizer and schedulers
    steps/          rounds, and the loop of `optimizer.steps`
    ddp/            the same loop under torch's DDP
    state/          saving and loading
    measurement/    what `decentral compare` records
"""

from decentral.config.operating_system import exit_on_windows

exit_on_windows()
