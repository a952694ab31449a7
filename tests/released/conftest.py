"""The fixtures of the command line and of reports."""

from tests.cli.conftest import decentral as decentral
from tests.experiment.report.conftest import blank_curves as blank_curves
