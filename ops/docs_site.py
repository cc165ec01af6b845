"""Hooks of MkDocs (`make docs`), by which the same pages work in the repository and as a site.

A file outside docs/ that a page links to becomes a page below `repository/`, so the site needs no code host.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
LINK = re.compile(r"(?<=\]\()[^)#\s]+")


def site_path(path: Path) -> Path:
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS)
    return Path("repository", f"{str(path.relative_to(ROOT)).removesuffix('.md')}.md")


def page_text(path: Path, files: Files, config: MkDocsConfig) -> str:
    """Return the Markdown of a file with its links leading into the site, and add the files that they need."""
    text = "\n".join(sorted(one.name for one in path.iterdir())) if path.is_dir() else path.read_text(encoding="utf-8")
    if path.suffix != ".md":
        return f"---\nsearch: {{exclude: true}}\n---\n# {path.relative_to(ROOT)}\n\n````{path.suffix[1:]}\n{text}\n````"

    def link(match: re.Match[str]) -> str:
        target = (path.parent / match[0]).resolve()
        if not target.exists():  # a URL, or a dead link that MkDocs reports
            return match[0]
        uri = site_path(target).as_posix()
        if files.get_file_from_path(uri) is None:
            files.append(file := File.generated(config, uri, content=""))
            file.content_string = page_text(target, files, config)
        return os.path.relpath(uri, site_path(path).parent)

    return LINK.sub(link, text)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    files.get_file_from_path("start.md").dest_uri = "index.html"
    for file in files.documentation_pages():
        file.content_string = page_text(DOCS / file.src_uri, files, config)
    return files


def on_page_content(html: str, **_: object) -> str:
    """Remove the backslash that GitHub needs before a bar in a table's code span, which Python-Markdown would show."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
