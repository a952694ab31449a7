"""Files of rates and latencies as people save them: a matrix, a line for each host, or a line for each pair."""
