"""Finds out whether a rank runs the same script as node 0, in the same way, and tells all hosts what differs.

Under `survive`, a rank whose script text or model layers differ is refused. The command line, and the environment
variables that the script names, often differ from host to host. A difference in these refuses a rank only if it comes
to a running job without DECENTRAL_SECRET. All such jobs of a user share one secret, so nothing else tells a rank of
another job from one that comes back.
"""

import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from secrets import token_hex
from shlex import join
from typing import NoReturn

from decentral.errors import ConfigError
from decentral.runtime.events import NodeEvent
from decentral.runtime.launch.rendezvous.differences import ALLOW_VARIABLE, allows_changes, find_differences
from decentral.runtime.launch.world import World
from decentral.runtime.transport.secret import read_secret

_VARIABLE_NAME = re.compile(r"""["']([A-Z][A-Z0-9_]+)["']""")
"""A quoted word in capitals, which may be the name of an environment variable that the script reads."""
_HOST_VARIABLES = re.compile(
    r"(DECENTRAL|MASTER|LOCAL|GROUP|ROLE|NODE|TORCHELASTIC|SLURM|OMPI|PMIX?|MPI|CUDA|GLOO|NCCL|OMP|XDG|HF)_.*"
    r"|RANK|WORLD_SIZE|HOME|HOSTNAME|PATH|PYTHONPATH|PWD|TMPDIR|USER"
)
"""Environment variables that are expected to differ between hosts or ranks, and are not compared."""
_LOCAL_RANK = re.compile(r"--local[-_]rank[= ]\d+ ?")
_SECRET_OPTION = re.compile(r"(--\S*(?:token|key|secret|password)[= ])(\S+)", re.IGNORECASE)
"""An option whose value may be a secret, so that only its digest is sent and shown."""
_NAMED_DIFFERENCES = 3
"""How many differences a message lists."""


def describe_script() -> dict[str, str]:
    """Return a digest of the main script, without its comments and empty lines."""
    lines = (line.rstrip() for line in _read_script().splitlines())
    code_lines = [line for line in lines if line.lstrip()[:1] not in ("", "#")]
    return {"the script's digest": _digest("\n".join(code_lines))}


def describe_settings() -> dict[str, str]:
    """Return the script's command line, and a digest of each environment variable that the script's text names."""
    arguments = _LOCAL_RANK.sub("", join(sys.argv[1:])).strip()
    arguments = _SECRET_OPTION.sub(lambda match: match[1] + _digest(match[2]), arguments)
    names = {
        name
        for name in _VARIABLE_NAME.findall(_read_script())
        if name in os.environ and not _HOST_VARIABLES.fullmatch(name)
    }
    variables = {f"the digest of ${name}": _digest(os.environ[name]) for name in sorted(names)}
    return {"the command line": f"`{arguments}`" if arguments else "empty", **variables}


def _read_script() -> str:
    """Return the text of the main script; an empty text if it has no readable file."""
    with suppress(AttributeError, OSError, TypeError):  # such as in a notebook
        return Path(sys.modules["__main__"].__file__).read_text("utf-8", "replace")  # type: ignore[arg-type]
    return ""


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:6]


def compare_scripts(world: World, own: Mapping[str, Mapping[str, str]], first: Mapping[str, Mapping[str, str]]) -> None:
    """Tell all hosts how this rank's script differs from node 0's, or refuse the rank.

    Args:
        own: this rank's description, with the entries `code` (see `describe_script`) and `settings` (see
            `describe_settings`).
        first: node 0's description, with the same entries.

    Raises:
        ConfigError: the rank differs in a way that keeps it out of a job with `survive`.
    """
    in_code = find_differences(own["code"], first["code"])
    in_settings = find_differences(own["settings"], first["settings"])
    # Settings that differed between ranks when the job began may also differ for a rank that comes later.
    for name in [*in_settings]:
        if world.decide(f"differs by host/{name}", not world.returns) and world.returns:
            del in_settings[name]
    differences = in_code | in_settings
    if not differences:
        return
    listed = "; ".join([*differences.values()][:_NAMED_DIFFERENCES])
    if len(differences) > _NAMED_DIFFERENCES:
        listed += f"; and {len(differences) - _NAMED_DIFFERENCES} more"
    may_be_another_job = world.returns and read_secret() is None
    if world.transport.survive and (in_code or may_be_another_job) and not allows_changes():
        remedy = f"run the job's script there, or set {ALLOW_VARIABLE}=1 to allow the change"
        refuse(world, f"node {world.rank} was rejected: {listed}; {remedy}")
    # At the start, one line stands for all nodes that differ in the same entries.
    key = token_hex(8) if world.returns else " ".join(differences)
    announcements = world.open_announcements()
    event = NodeEvent(f"node {world.rank} differs: {listed}", "script_differs", {"node": world.rank})
    announcements.post(key, event)
    announcements.tell(key, event)


def refuse(world: World, line: str) -> NoReturn:
    """Raise ConfigError with the message `line`. If this rank came to a running job, tell that job the reason too."""
    if world.returns:
        world.open_announcements().post_event(NodeEvent(line, "script_differs", {"node": world.rank}))
    raise ConfigError(line)
