"""Wraps a user's training loop: the algorithm awaits its gradient while the user's code computes it."""

from decentral.config.operating_system import exit_on_windows

exit_on_windows()
