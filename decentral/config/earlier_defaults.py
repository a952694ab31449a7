"""The defaults that methods had up to release 0.5, with which their stored runs go on.

In these releases an unset `outer_momentum` of `streaming` meant `auto`, and all steps had the same weight, as with
`max_slowdown: 1`. Their stored options are known by the lack of `max_slowdown`. The stored options of the other
methods say what they ran with.

The functions take a method's options, with its name in the registry or its class's name under the key `name`.
"""

import re
from collections.abc import Mapping
from typing import Any

MAX_SLOWDOWN = 12
"""The default of the streaming methods' `max_slowdown`."""
_STREAMING = ("streaming", "Streaming")
_STREAMING_DILOCO = ("streaming-diloco", "StreamingDiLoCo")
_CHANGED = {
    ("qg-dadam", "QuasiGlobalAdam"): ("variant", "sum", "paper"),
    ("sa-srrw", "SASRRW"): ("decay", 0, 0.9),
}
"""An option of each other method, with today's default and the earlier one."""


def list_earlier_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the earlier values of those options whose default has changed, and which have their default."""
    earlier: dict[str, Any] = {}
    name = options.get("name")
    if name in _STREAMING and options.get("outer_momentum") is None:
        earlier["outer_momentum"] = "auto"
    is_asynchronous = name in (*_STREAMING, *_STREAMING_DILOCO) and options.get("schedule") is None
    if is_asynchronous and options.get("max_slowdown", MAX_SLOWDOWN) == MAX_SLOWDOWN:
        earlier["max_slowdown"] = 1
    for names, (key, default, earlier_default) in _CHANGED.items():
        if name in names and options.get(key) == default:
            earlier[key] = earlier_default
    return earlier


def list_implied_options(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with which a stored run was trained, although its stored options do not say so."""
    if "max_slowdown" in stored or stored.get("name") not in (*_STREAMING, *_STREAMING_DILOCO):
        return {}
    return list_earlier_defaults(stored)


def list_kept_options(options: Mapping[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the earlier defaults that a method takes over from the stored run that it resumes."""
    trained = {**stored, **list_implied_options(stored)}
    return {key: value for key, value in list_earlier_defaults(options).items() if trained.get(key) == value}


def spell_as_earlier(text: str, options: Mapping[str, Any]) -> str:
    """Return a text with the `repr` of a method as these releases wrote it, so that their digests stay valid."""
    if options.get("name") not in (*_STREAMING, *_STREAMING_DILOCO):
        return text
    text = text.replace("outer_momentum=None", "outer_momentum=0.0")
    text = text.replace("outer_momentum='auto'", "outer_momentum=None")
    implied = 1 if options["schedule"] is None else MAX_SLOWDOWN
    return re.sub(rf", max_slowdown={implied}\b", "", text)
