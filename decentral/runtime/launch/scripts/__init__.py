"""`decentral launch`: job scripts and manifests for clusters.

Begin with `job_script.py`, which renders them. `own_files.py` packs the user's files into a manifest.
"""
