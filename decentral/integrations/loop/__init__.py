"""Runs a decentralized algorithm within a user's own training loop.

The algorithm is a coroutine that awaits a gradient. The user's forward and backward pass compute that gradient, and
`optimizer.step()` hands it to the algorithm.
Begin with the core, `decentral.runtime.replica`. The public functions are in `job.py` and `api.py`.

    watch/              finds out what the script does, and tells the replica
    session.py          builds a wrapped model from its parts
    wrapped_model.py    one wrapped model
    optimizer.py        the optimizer that `wrap` returns, and that the loop steps
    failure_policy.py   what the job does when a node fails; `survival/` has the policy of `survive`
    gradient_hooks.py   hooks on parameters that keep no model alive
    neighbors.py        gossip of any tensors, without a model
    arguments/          turns the arguments of `wrap` into a plan, or refuses them
    model/              the average of all nodes' models
    optimizers/         the user's optimizer and schedulers
    steps/              the loop of `optimizer.steps`
    data/               the batches of an epoch, and the node's position in them
    ddp/                the same loop under torch's DDP
    state/              saving and loading
    measurement/        what `decentral compare` records
"""

from decentral.config.operating_system import exit_on_windows

exit_on_windows()
