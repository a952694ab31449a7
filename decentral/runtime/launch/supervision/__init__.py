"""Supervisors: the parent processes that start a failed rank again. Begin with `supervise.py`.

supervise, script_job, newcomers      the one way to start a supervisor; for a script; into a running job
independent_ranks, child_processes    the `Supervisor`, and how it polls and ends its ranks
stalls                                how it finds a rank that stands still
common_restart                        how supervisors start all ranks of a script without `survive` again
job_store, places, host_memory        the job's store, who runs which rank, and what a host remembers of both
supervisor_socket, script_store       how ranks reach their supervisor, and torch's own store
status_service                        answers `decentral status` and `decentral stop`
"""
