"""The tree all-reduce on real ranks: DDP's buckets are averaged along spanning trees during the backward pass.

average.py        takes a bucket, and hands its stages to a lane; begin here
place.py          a rank's node, neighbors and counterparts
lanes.py          runs stages in threads, over links between neighbors
group_lanes.py    runs them over a process group of torch: gloo in those threads, NCCL on the GPU's streams
runs.py           cuts DDP's first bucket, which is the whole model, to the size of the later ones
hosts.py          the stages before and after the trees, if a node has several ranks
accumulation.py   keeps the last mean of a script that accumulates gradients without `no_sync`
sparse.py         the exact sum of a sparse gradient
meter.py          what the trees gain over DDP, and the choice of `bits="auto"`
step_times.py     times each step's buckets for it
tree_probe.py     times test messages for it
agreement.py      how the ranks of a bare hook compare their settings, and probe their links
hook_memory.py    what a bare hook saves and loads
connect.py        builds the average of the method `tree-allreduce`, over the job's own transports

`compression/trees/` has the stages and their arithmetic, and `topology/trees/` packs the trees.
"""
