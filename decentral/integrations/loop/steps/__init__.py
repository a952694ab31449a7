"""How the user's training loop drives a node. Begin with `rounds.py`, and then read `step_loop.py`.

round_progress.py      the base class of a model's rounds, which DDP shares
rounds.py              one round of a method, from the forward pass to `optimizer.step()`
step_loop.py           `optimizer.steps`, with `budget.py`, `skipped_passes.py` and `periodic_calls.py`
joining.py             `decentral.finish_steps`
batch_agreement.py     `decentral.agree_on_batch_size`
first_gradient.py      warns of two common mistakes in a script, and `batch_sizes.py` of a third
script_collectives.py  names a collective of the script that cannot complete
rounded_messages.py    messages of 16 bits for parameters of 16 bits
"""
