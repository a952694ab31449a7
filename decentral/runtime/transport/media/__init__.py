"""Links by medium: gloo over TCP, MPI, NCCL and shared memory. Each extends `Link`; `gloo.py` is the shortest."""
