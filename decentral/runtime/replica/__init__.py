"""One model on one rank, as both `decentral.wrap` and experiments train it. Begin with `replica.py`.

replica.py               the core, which is told what the loop does, and steps the node
flat_model.py            moves the trained parameters into the vector that a method works on
joint_model.py           makes one module of several that share an optimizer
local_tensors.py         finds the parameters and buffers that stay each rank's own
local_parameters.py      trains those parameters
rounded_parameters.py    keeps a wider vector behind parameters of 16 bits, or of several dtypes
rounded_messages.py      messages of 16 bits for parameters of 16 bits
sharded_model.py         keeps the vector equal to the shards of FSDP
model_share.py           the part of the vector that one of a node's several ranks exchanges
user_optimizer.py        lets a method take its local steps with the user's optimizer
"""
