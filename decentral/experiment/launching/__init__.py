"""Jobs of real processes: the code behind the commands `train`, `speedup`, `join` and `status`.

The Python functions `train` and `speedup` call the same code as the commands. Begin with `train.py`, which decides
whether a process starts the ranks, supervises a rank, or trains.

- `speedup.py` compares several methods, and `ranks.py` starts and joins the ranks for both commands.
- `resuming.py` chooses the run folder and the checkpoint, and `netlab.py` runs the ranks on an emulated network.
- `supervised.py` supervises jobs that survive failures, and `newcomer.py` a node that joins one. Both build on
  `supervised_experiment.py` and `running_job.py`. `status.py` tells how such a job is doing.
- `status_file.py` publishes the status of any other job.
- `cluster_tasks.py` says what the job scripts of `decentral launch` run.
"""
