"""The loops that run a script's steps. Begin with `step_loop.py`.

step_loop.py           `optimizer.steps`, with `budget.py`, `resumption.py`, `skipped_passes.py` and `periodic_calls.py`
joining.py             `decentral.finish_steps`
batch_agreement.py     `decentral.agree_on_batch_size`
"""
