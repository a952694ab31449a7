"""The subclasses of `Link`, by medium. Begin with `tcp.py`, a short one that carries exchanges and single messages.

    tcp.py                  encrypted TCP
    gloo.py                 torch's gloo
    shared_memory.py        within one host; `shared_slots.py` and `memory_files.py` hold its memory
    mpi.py                  MPI; `mpi_context.py` starts it, and `mpi_windows.py` carries pushes within a host
    process_group_links.py  between GPUs, all over one process group that `nccl.py` creates

`transfer_queue.py` sends or receives in the background, for a medium whose calls block. `interfaces.py` lists the
host's network interfaces, and `active_waiting.py` waits briefly without sleeping.
"""
