"""HTML reports, figures and tables."""

import sys
from types import ModuleType
from typing import Any


class _ReportModule(ModuleType):
    """Keeps `decentral.report(...)`, the old name of `log_metrics`, callable once this package has taken that name."""

    def __call__(self, **values: Any) -> None:
        from decentral.integrations.loop.api import log_metrics

        log_metrics(**values)


sys.modules[__name__].__class__ = _ReportModule
