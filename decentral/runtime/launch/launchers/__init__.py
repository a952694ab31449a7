"""What torchrun, mpirun and srun tell a process, and how ranks are started here. Begin with `detection.py`."""
