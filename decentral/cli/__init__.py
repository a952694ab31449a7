"""The command line, one file per verb."""

from decentral.config.operating_system import exit_on_windows

exit_on_windows()
