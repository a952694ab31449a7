"""Read the last evaluation of a run."""

import json
from pathlib import Path
from typing import Any


def last_evaluation(run: Path) -> dict[str, Any]:
    return json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])
