"""`decentral launch`: job scripts and manifests for clusters. Begin with `job_script.py`."""
