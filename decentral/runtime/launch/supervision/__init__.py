"""Supervisors: the parent processes that start a failed rank again. Begin with `independent_ranks.py`.

independent_ranks, child_processes    the `Supervisor`, and how it polls and ends its ranks
script_job, newcomers                 `decentral supervise`; how a supervisor joins a running job
job_store, places, roster             the job's store, who runs which rank, and how the job ends
supervisor_socket, script_store       how ranks reach their supervisor, and torch's own store
status_service                        answers `decentral status`
survival, leaving, first_fault        in a rank: going on without others, leaving, and the run's first error
"""
