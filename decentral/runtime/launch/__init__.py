"""How processes become the ranks of a job. Begin with `world.py`, which is what a rank knows of the others.

launchers/      what torchrun, mpirun and srun tell a process
rendezvous/     how ranks find each other, and who is let in
groups/         the process groups that they build
supervision/    starting a failed rank again
scripts/        job scripts for clusters
checks/         `decentral doctor`
"""
