"""Every situation against every method, in virtual time: `python -m tests.situations_study --help`."""
