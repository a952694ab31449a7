"""What torchrun, mpirun and srun tell a process, and how ranks are started on this machine.

Begin with `detection.py`, which reads a launcher's variables, with the help of `slurm.py`. `rank_count.py` warns of
ranks that never meet, `mpi_library.py` finds the launcher's MPI, and `torchrun.py` starts ranks.
"""
