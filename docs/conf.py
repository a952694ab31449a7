"""Sphinx's settings for `make docs`. The pages are plain Markdown, so the site's contents are made from index.md."""

import re
from pathlib import Path

from decentral import __version__

project, release = "decentral", __version__
extensions = ["myst_parser"]
myst_heading_anchors = 4
smartquotes = False  # they would turn the two hyphens of a flag into a dash
html_theme, html_title = "furo", f"decentral {release}"
html_static_path, html_css_files = ["site.css"], ["site.css"]
html_show_copyright = html_copy_source = False


def adapt_page(app, name, source):
    """Begin the site with the README, and give it a table of contents for each group of index.md."""
    if name == "index":
        path = Path(__file__).parents[1] / "README.md"
        app.env.note_dependency(str(path))  # or a later build would keep the old text
        readme = path.read_text().partition("\n## Manual")[0]
        contents = source[0].replace("\n## ", "\n### ").replace("# ", "## ", 1)
        for title, text in re.findall(r"^## (.*)\n((?:(?!#).*\n)*)", source[0], re.MULTILINE):
            pages = "\n".join(re.findall(r"\]\((\S+)\.md\)", text))
            contents += f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{pages}\n```\n"
        source[0] = f"{readme.replace('](docs/', '](')}\n{contents}"
    source[0] = source[0].replace("](../../README.md", "](../index.md")


def setup(app):
    app.connect("source-read", adapt_page)
