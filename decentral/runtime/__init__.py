"""What runs one node under every training loop. It knows nothing of data sets.

Begin with `node.py`: a loop calls its `Node` for each step. The node runs the method, which awaits effects such as a
gradient or an exchange with the neighbors, and a driver answers them.

replica/        a user's module and optimizer on one rank, around a `Node`
planning/       checks a method and its settings before a run
drivers/        answer a method's effects, on real processes or in a simulation
transport/      links between ranks, and collectives
survival/       what `survive` adds to driver and node; other jobs do not load it
simulator/      many nodes in one process, in virtual time
launch/         how processes become the ranks of a job, and how they are supervised
coordination/   how ranks agree: their reports, barriers and decisions
health/         a job's status, and the guard against spikes
emulation/      slows real links down to given rates and latencies
merge/          makes one model of the models of all nodes
multirank/      divides one model over the ranks of a node
programs/       gossips any tensors, without training
ddp/            the baseline, DistributedDataParallel
trees/          averages DDP's gradients along spanning trees

The files beside `node.py` are small tools for the loops:

a model's memory        parameter_views, shards, kept_buffers, pieces, stored_vectors
the start of a run      node_building, initial_model, model_structure, batch_agreement
steps                   step_checks, node_reporting, statistics, timeline, events
the averaged model      averaged_model, common_buffers, matched_models, token_recovery
saved and sent state    state_serialization/, method_state, handover, pooling, atomic_write, bitwise_equality
slow nodes on purpose   stragglers, cpu_share
errors in threads       vital_threads
"""
