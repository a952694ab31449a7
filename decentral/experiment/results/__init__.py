"""Results of runs: the documents in a run folder."""
