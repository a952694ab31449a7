"""Gossip of any tensors, without a model: what `decentral.neighbors` and `decentral.run_program` share."""
