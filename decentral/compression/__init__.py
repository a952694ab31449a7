"""Encodings of vectors in fewer bytes: compressors for methods with rounds, and codes for streams.

For compressors, begin with the interface in `compressor`; `config/registry.py` lists them, with their files.
`stream_codes` lists the codecs of streams, and `fused_pass` runs them.
`trees/` has the arithmetic of the tree all-reduce.

The names here are imported when they are first used, since `tree_hook` needs none of them.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from decentral.compression.building import CompressorSpec, build_compressor, to_section, warm_up
    from decentral.compression.compressor import Compressor, MalformedMessageError, Space
    from decentral.compression.random_key import RandomKey

__all__ = [
    "Compressor",
    "CompressorSpec",
    "MalformedMessageError",
    "RandomKey",
    "Space",
    "build_compressor",
    "to_section",
    "warm_up",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = "compressor" if name == "MalformedMessageError" else "building"
    return globals().setdefault(name, getattr(import_module(f"{__name__}.{module}"), name))
