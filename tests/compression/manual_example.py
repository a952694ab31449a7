"""The compressor that the manual's page on extending shows."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/development/extending.md"
(SOURCE,) = re.findall(
    r"```python\n(.*?)```", PAGE.read_text().partition("## Add a compressor")[2].split("\n## ")[0], re.S
)

_names = {"__name__": __name__}
exec(SOURCE, _names)
RandomSign = _names["RandomSign"]
