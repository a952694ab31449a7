"""`decentral doctor`: what a machine offers, and how the hosts of a job reach each other.

Begin with `doctor.py`, which checks one machine; `job_doctor.py` checks the hosts of a job together. Checks that may
hang or crash are in `probes.py`, and `subprocess_probe.py` runs each in its own process.
"""
