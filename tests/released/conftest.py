"""The fixtures of the command line."""

from tests.cli.conftest import decentral as decentral
