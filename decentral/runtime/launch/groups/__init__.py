"""Builds the process groups of a job: those of a run, those of one node's ranks, and torch's default group.

Begin with `process_groups.py` for the groups that decentral uses, and with `default_group.py` for those of a script.

    transport_choice.py       whether a rank may use NCCL or MPI
    process_groups.py         a run's groups over NCCL, MPI, shared memory or gloo
    link_groups.py            groups over our own links, for hosts with a single open port
    run_group.py              torch's default group for one run of an experiment
    node_group.py             torch's groups and device meshes within one node
    default_group.py          torch's default group, for a script's own calls of torch.distributed
    address_backend.py        makes torch's gloo listen at the address of this rank's links
    nccl_on_demand.py         makes torch's NCCL connect at its first use, on the GPU that the script has chosen
"""
