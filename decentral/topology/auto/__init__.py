"""`topology: auto`: the groups of streams that fit a network's rates and latencies."""
