"""The reference of all keys of an experiment file, as Markdown: `python -m decentral.config.reference`."""

from collections.abc import Mapping, Sequence

from decentral.config.schema_sections import Key, Sections

INTRODUCTION = """\
# The experiment file

The keys of an experiment file, with their types, defaults and meaning. This page is generated from the code.

```yaml
# ring.yaml
nodes: 4
rounds: 100
data: digits
model: {name: mlp, hidden: [64]}
algorithm: dsgd
topology: ring
```

- A section that only has a `name` can be written as that name: `topology: ring` is `topology: {name: ring}`.
- `-s key=value` overrides one key on the command line: `-s optimizer.lr=0.05`, `-s partition=iid`.
- Unknown keys are errors. The format is YAML 1.2: `no` is text, and `1e-3` a number. Anchors and tags are not
  supported. Tabs may separate values, but not indent. The file is read as UTF-8 or UTF-16, or else, with a notice, in
  the Windows code page.
- Paths are relative to the folder of the experiment file; graph files are also found in the current folder.
"""


def build_reference(elsewhere: Mapping[str, str] | None = None) -> str:
    """Return the page as Markdown.

    Args:
        elsewhere: links to the sections that other pages describe, by their headings, such as `algorithm: dsgd`. A
            link under `algorithm` stands for all methods.
    """
    sections = Sections(elsewhere)
    lines = [INTRODUCTION, "## Top-level keys", "", *format_table(sections.list_keys())]
    for top_key in sections.top_keys:
        titles = sections.list_titles(top_key)
        if titles and top_key not in titles:
            lines += ["", f"## {top_key}"]
        keys = {title: sections.list_keys(title) for title in titles}
        shared = find_shared_keys({title: each for title, each in keys.items() if title != top_key})
        for title in titles:
            lines += ["", f"{'##' if title == top_key else '###'} {title}", "", sections.describe(title)]
            link = f"#shared-keys-of-{top_key}"
            lines += format_keys(keys[title], {key: link for key, users in shared.items() if title in users})
        if shared:
            lines += ["", f"### Shared keys of {top_key}", "", *format_shared_table(shared)]
    return "\n".join(lines) + "\n"


def find_shared_keys(keys: Mapping[str, Sequence[Key]]) -> dict[Key, list[str]]:
    """Return the identities of the keys that several sections have, with the headings of those sections."""
    users: dict[Key, list[str]] = {}
    for title, section_keys in keys.items():
        for key in section_keys:
            users.setdefault(key.identity, []).append(title)
    return {key: titles for key, titles in sorted(users.items()) if len(titles) > 1}


def format_keys(keys: Sequence[Key], links: Mapping[Key, str]) -> list[str]:
    """Return the lines of a section's keys: a table, and a line for those whose identities have `links`."""
    own = [key for key in keys if key.identity not in links]
    shared = [
        f"[{key.name}]({links[key.identity]})" + (f" ({key.default})" if key.default else "")
        for key in keys
        if key.identity in links
    ]
    lines = ["", *format_table(own)] if own else []
    return [*lines, "", f"Shared keys, with their defaults: {', '.join(shared)}."] if shared else lines


def format_table(keys: Sequence[Key]) -> list[str]:
    """Return the lines of a table of keys."""
    return ["| key | type | default | meaning |", "|---|---|---|---|", *map(_format_row, keys)]


def format_shared_table(shared: Mapping[Key, Sequence[str]]) -> list[str]:
    """Return the lines of a table of shared keys. Where two have the same name, their rows name their sections."""
    names = [key.name for key in shared]
    rows = []
    for key, titles in shared.items():
        users = ", ".join(title.rpartition(": ")[2] for title in titles)
        meaning = f"{key.meaning} (Applies to {users}.)" if names.count(key.name) > 1 else key.meaning
        rows.append(_format_row([key.name, key.kind, meaning]))
    return ["| key | type | meaning |", "|---|---|---|", *rows]


def _format_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


if __name__ == "__main__":
    print(build_reference(), end="")  # noqa: T201
