"""Save a state as a script does, and load it again."""

import io
from typing import Any

import torch


def write_and_read(value: Any) -> Any:
    file = io.BytesIO()
    torch.save(value, file)
    file.seek(0)
    return torch.load(file, weights_only=True)
