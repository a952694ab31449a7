"""`decentral doctor`: what a machine offers, and how the hosts of a job reach each other. Begin with `doctor.py`."""
