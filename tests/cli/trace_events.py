"""Read the events of a trace."""

import json
from pathlib import Path
from typing import Any


def events(file: Path) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(file.read_text())["traceEvents"]
    return found
