"""Which process groups a job builds: those of a run, of the ranks of one node, and torch's default group."""
