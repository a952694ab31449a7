"""Sections for each order of the data."""

PACED = {"name": "curriculum", "batches": 12, "teacher_steps": 3}
ORDERS = ["with-replacement", "random-reshuffling", "single-shuffle", PACED, PACED | {"name": "anti-curriculum"}]
