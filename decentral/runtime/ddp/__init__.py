"""torch's DistributedDataParallel as a node, the centralized baseline."""
