"""What `decentral compare` records of a user's script: the times of its steps, and its metrics."""
