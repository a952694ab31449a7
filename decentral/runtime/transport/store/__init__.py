"""The job's key-value store, with deadlines and signatures, and what ranks agree on through it."""
