"""A reader who types every command of a page, in the order of the page, succeeds at each.

A comment before a block of commands changes what is expected: `<!-- not tested: REASON -->` leaves the block out, and
`<!-- exit code N -->` is for commands that end with another code than 0.
"""

import re
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT
from tests.docs.shell import BLOCK, copy_checkout, type_commands

# Commands that install, need root or a cluster, or have a placeholder for the reader's own hosts and folders.
ELSEWHERE = re.compile(r"^(?:make|pip|sudo|sbatch|srun|kubectl|sky) .*\n|^.*(?:HOST|NUMBER|RUN\b).*\n", re.MULTILINE)
ALARM = re.compile(r"nothing like it|node \d+ (differs|was rejected):")
"""Of a spike, or a changed script, which no page has."""
SHORTER: dict[str, dict[str, str]] = {
    "README.md": {"speedup own_graph": "speedup own_graph -s 'seeds=[0]' -s tune.trials=2"},
    "docs/concepts/asynchronous.md": {"rounds: 50": "rounds: 12", "duration_s: 4": "duration_s: 1"},
    "docs/concepts/compression.md": {"rounds: 300": "rounds: 30"},
    "docs/concepts/virtual-time.md": {"rounds: 100": "rounds: 30"},
    "docs/guides/checkpoints.md": {"rounds: 400": "rounds: 100", "rounds=500": "rounds=120"},
    "docs/guides/clusters.md": {"rounds: 100": "rounds: 20"},
    "docs/guides/comparing.md": {
        "speedup quickstart\n": "speedup quickstart -s 'seeds=[0]' -s rounds=20\n",
        "rounds: 100}'": "rounds: 10}' -s rounds=20 -s 'seeds=[0, 1]'",
        "train quickstart": "train quickstart -s rounds=20",
    },
    "docs/guides/distillation.md": {"rounds: 200": "rounds: 60"},
    "docs/guides/fault-tolerance.md": {"steps(600)": "steps(250)"},
    "docs/guides/federated.md": {"rounds: 100": "rounds: 20"},
    "docs/guides/internet.md": {"train.py 200": "train.py 60"},
    "docs/guides/own-graph.md": {"own_graph --predict": "own_graph --predict -s 'seeds=[0]' -s rounds=12"},
    "docs/guides/slow-networks.md": {"rounds: 100": "rounds: 30"},
    "docs/start/first-run.md": {
        "speedup quickstart": "speedup quickstart -s 'seeds=[0]' -s rounds=50",
        "rounds: 200": "rounds: 20",
    },
}
"""What is replaced in a page, so that its runs have fewer steps and seeds."""


def read_with_shorter_runs(page: Path) -> str:
    text = page.read_text()
    for long, short in SHORTER.get(page.relative_to(ROOT).as_posix(), {}).items():
        assert long in text, f"{page.name} no longer has {long!r}: change SHORTER"
        text = text.replace(long, short)
    return text


def replace_lines(program: str, diff: str) -> str:
    """Apply a diff in which each removed line is followed by its replacement."""
    for old, new in re.findall(r"^-(.*)\n\+(.*)$", diff, re.MULTILINE):
        assert program.count(old) == 1, old
        program = program.replace(old, new)
    return program


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("page", [page for page in PAGES if page.parent.name != "results"], ids=lambda page: page.stem)
def test_every_command_succeeds(page: Path, tmp_path: Path) -> None:
    """Files that begin with their name are saved first, as the page asks. The commands of the results take hours."""
    copy_checkout(tmp_path)
    for note, language, text, output in BLOCK.findall(read_with_shorter_runs(page)):
        if named := re.match(r"# ([\w-]+\.\w+)$", text, re.MULTILINE):
            file = tmp_path / named[1]
            file.write_text(replace_lines(file.read_text(), text) if language == "diff" else text)
        elif language == "sh" and not note.startswith("not tested"):
            done = type_commands(ELSEWHERE.sub("", text), tmp_path)
            assert done.returncode == int(note.removeprefix("exit code ") or 0), f"{text}\n{done.stdout[-3000:]}"
            assert output in done.stdout, f"{text}\n{done.stdout[-3000:]}"
            assert not ALARM.search(done.stdout), f"{text}\n{done.stdout[-3000:]}"
