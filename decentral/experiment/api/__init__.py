"""Experiments from Python: what `import decentral` offers for scripts and notebooks."""

from decentral.config.operating_system import exit_on_windows

exit_on_windows()
