"""Turns an experiment's settings into a method that is ready to run, or into an error that says what to change.

Begin with `prepared_run.py`, whose `prepare` returns a `PreparedRun`. Most other modules each apply or check one group
of settings, such as `participation.py` and `stragglers.py`. `simulator_setup.py` and `simulated_driver.py` set up
simulated runs. `local_settings/` has the settings of what a node does alone.
"""
