"""How processes become the ranks of a job. Begin with `world.py`, which is what a rank knows of the others.

`driver_building.py` then links a rank with its neighbors for one run.

launchers/      what torchrun, mpirun and srun tell a process
rendezvous/     how ranks find each other, and who is let in
nodes/          nodes of several ranks
groups/         the process groups that they build
supervision/    starting a failed rank again, and letting further ones join
scripts/        job scripts for clusters
checks/         `decentral doctor`
"""
