"""Every situation against every method, in virtual time: `python -m launch.benchmarks.situations --help`."""
