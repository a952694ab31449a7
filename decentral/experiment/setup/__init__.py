"""From an experiment's settings to a method that is ready to run, or to a refusal. Begin with `preparation.py`."""
