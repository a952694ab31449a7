"""What `decentral compare` records of a user's script: the times of its steps, and its metrics.

Begin with `step_log.py`, which writes each rank's record. Metrics come from `decentral.log_metrics`, checked by
`reported_values.py`, or from the script's output, searched by `printed_values.py`.
`ddp_script.py` measures a script that has its own DDP in place of `wrap`.
"""
