"""Where the files of release 4489214 are."""

from pathlib import Path

RELEASED = Path(__file__).parent / "4489214"
