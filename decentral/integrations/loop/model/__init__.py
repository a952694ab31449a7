"""The user's module as one vector, and the average of all nodes' models. Begin with `flat_model.py`.

flat_model.py            moves the trained parameters into the vector that a method works on
local_tensors.py         finds the parameters and buffers that stay each rank's own
rounded_parameters.py    keeps a wider vector behind parameters of 16 bits, or of several dtypes
sharded_model.py         keeps the vector equal to the shards of FSDP
model_share.py           the part of the vector that one of a node's several ranks exchanges
model_average.py         the average of all nodes' models, for `decentral.evaluate_averaged`
weight_matching.py       puts hidden units into one order before that average
"""
