"""The reference of all keys of an experiment file, as Markdown: `python -m decentral.config.reference`."""

from collections.abc import Mapping, Sequence

from decentral.config.schema_sections import BOOLEAN, REQUIRED, Key, Sections

INTRODUCTION = """\
# The experiment file

This page lists the keys of an experiment file as `key=default` (type). It is generated from the code.

```yaml
# ring.yaml
nodes: 4
rounds: 100
data: digits
model: {name: mlp, hidden: [64]}
algorithm: dsgd
topology: ring
```

- `topology: ring` is short for `topology: {name: ring}`, and likewise for other sections.
- `-s optimizer.lr=0.05` overrides one key on the command line.
- The format is YAML 1.2, without anchors and tags: `no` is text, and `1e-3` a number. Unknown keys are errors.
- The file is read as UTF-8 or UTF-16, or else, with a notice, in the Windows code page.
- Paths are relative to the folder of the experiment file; graph files are also found in the current folder.
"""


def build_reference(elsewhere: Mapping[str, str] | None = None) -> str:
    """Return the page as Markdown. A key that several sections have is described in the first of them.

    Args:
        elsewhere: links to the sections that other pages describe, by their headings, such as `algorithm: dsgd`. A
            link under `algorithm` stands for all methods.
    """
    sections = Sections(elsewhere)
    lines = [INTRODUCTION, "## Top-level keys", "", *map(_format_item, sections.list_keys())]
    homes: dict[Key, str] = {}  # the heading under which a key is described
    for top_key in sections.top_keys:
        titles = sections.list_titles(top_key)
        if titles and top_key not in titles:
            lines += ["", f"## {top_key}"]
        for title in titles:
            lines += ["", f"{'##' if title == top_key else '###'} {title}", "", sections.describe(title)]
            keys: dict[str, list[Key]] = {}
            for key in sections.list_keys(title):
                keys.setdefault(homes.setdefault(key, title), []).append(key)
            items = [*map(_format_item, keys.pop(title, ()))]
            for home, shared in keys.items():
                names = ", ".join(key.name for key in shared)
                items.append(f"- {names}: see [{home.rpartition(': ')[2]}]({sections.link(home)}).")
            lines += ["", *items] if items else []
    return "\n".join(lines) + "\n"


def find_shared_keys(keys: Mapping[str, Sequence[Key]]) -> dict[Key, list[str]]:
    """Return the identities of the keys that several sections have, with the headings of those sections."""
    users: dict[Key, list[str]] = {}
    for title, section_keys in keys.items():
        for key in section_keys:
            users.setdefault(key.identity, []).append(title)
    return {key: titles for key, titles in sorted(users.items()) if len(titles) > 1}


def format_keys(keys: Sequence[Key], links: Mapping[Key, str]) -> list[str]:
    """Return the lines of a section's keys: a list, and a line for those whose identities have `links`."""
    own = [_format_item(key) for key in keys if key.identity not in links]
    shared = []
    for key in keys:
        if key.identity in links:
            name, note = _attach_default(key)
            shared.append(f"[{name}]({links[key.identity]})" + (f" ({note})" if note else ""))
    lines = ["", *own] if own else []
    return [*lines, "", f"Shared keys: {', '.join(shared)}."] if shared else lines


def format_shared_table(shared: Mapping[Key, Sequence[str]]) -> list[str]:
    """Return the lines of a list of shared keys. Where two have the same name, their items name their sections."""
    names = [key.name for key in shared]
    items = []
    for key, titles in shared.items():
        users = ", ".join(title.rpartition(": ")[2] for title in titles)
        meaning = f"{key.meaning} (Applies to {users}.)" if names.count(key.name) > 1 else key.meaning
        items.append(_format_item(key._replace(meaning=meaning)))
    return items


def _attach_default(key: Key) -> tuple[str, str]:
    """Return a key as `name=default`, and a note on a default that cannot be written so."""
    if key.default.count("`") == 2:
        return f"{key.name[:-1]}={key.default[1:]}", ""
    return key.name, key.default if key.default in ("", REQUIRED) else f"default {key.default}"


def _format_item(key: Key) -> str:
    name, note = _attach_default(key)
    is_evident = key.kind == BOOLEAN and name != key.name  # from the default
    details = "; ".join(filter(None, ["" if is_evident else key.kind, note]))
    return f"- {name} ({details}): {key.meaning}" if details else f"- {name}: {key.meaning}"


if __name__ == "__main__":
    print(build_reference(), end="")  # noqa: T201
