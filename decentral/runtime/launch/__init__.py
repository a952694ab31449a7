"""How processes become the ranks of a job. Begin with `world.py`, which holds what a rank knows of the other ranks.

`driver_building.py` then links a rank with its neighbors for one run. `own_device.py`, `launch_order.py` and
`process_settings.py` set up the process itself, and `forced_exit.py` ends it.

launchers/      what torchrun, mpirun and srun tell a process
rendezvous/     how ranks find each other, and which are admitted
nodes/          nodes that consist of several ranks
groups/         the process groups that ranks build
supervision/    starting a failed rank again, and letting further ranks join
scripts/        job scripts for clusters
checks/         `decentral doctor`
"""
