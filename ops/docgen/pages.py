"""What each page of the site says, with what it takes from elsewhere in the repository put in its place.

A guide that lives beside the code, such as the runbook, is never copied. A page names it as in any MyST document:

    ```{include} ../RUNBOOK.md
    ```

`:start-after:` and `:end-before:` take a part of it. Sphinx, llms-full.txt and the tests all read pages through `text`.
Links lead to where a reader of the site finds their target, be it a page, a section or a file to load.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path

from ops.docgen import benchmarks, catalogs, http_reference

DOCS = Path(__file__).resolve().parent.parent / "docs"
ROOT = DOCS.parent.parent

# What is made when a page is read, for it changes with every declaration.
MADE: Mapping[str, Callable[[], str]] = {
    "http-calls": http_reference.reference,
    "limits": catalogs.limits,
    "examples": catalogs.examples,
    "beside-etcd": benchmarks.beside_etcd,
    "figures": benchmarks.table,
}

# Where a reader of the site finds what no page includes as a whole.
PLACES = {"README.md": "index.md", "sdk/examples": "examples.md"}

_DIRECTIVE = re.compile(r"^```\{(include|made)\} (\S+)\n((?::[a-z-]+: .*\n)*)```$", re.MULTILINE)
_FENCED = re.compile(r"(^```.*?^```$)", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^()\s]+)\)")


def names() -> list[str]:
    """All pages, as Sphinx calls them."""
    return sorted(str(path.relative_to(DOCS).with_suffix("")) for path in DOCS.rglob("*.md"))


def text(name: str) -> str:
    """A page as Markdown."""
    page = DOCS / f"{name}.md"
    return _DIRECTIVE.sub(lambda found: _put_in(found, page), _led(page.read_text(encoding="utf-8"), page, page))


def is_made(name: str) -> bool:
    """Whether something on the page is made of the code."""
    page = DOCS / f"{name}.md"
    return any(kind == "made" for kind, *_ in _DIRECTIVE.findall(page.read_text(encoding="utf-8")))


def sources(name: str) -> list[Path]:
    """The files that a page includes."""
    page = DOCS / f"{name}.md"
    return [file for file, _ in _included(page)]


def _put_in(found: re.Match[str], page: Path) -> str:
    kind, name, options = found.groups()
    if kind == "made":
        return MADE[name]()
    file = (page.parent / name).resolve()
    part = file.read_text(encoding="utf-8")
    for option, mark in re.findall(r":([a-z-]+): (.*)\n", options):
        before, there, after = part.partition(mark.strip('"'))
        assert there, f"{page.name}: {name} has no {mark}"
        part = after if option == "start-after" else before
    return _led(part.strip(), file, page)


def _led(part: str, file: Path, page: Path) -> str:
    """With links that were written for `file` made to be right on `page`. Code is left as it is."""
    pieces = _FENCED.split(part)
    pieces[::2] = [_LINK.sub(lambda link: f"]({_target(link[1], file, page)})", piece) for piece in pieces[::2]]
    return "".join(pieces)


def _target(link: str, file: Path, page: Path) -> str:
    path, _, anchor = link.partition("#")
    if not path or "://" in path or path.startswith("mailto:"):
        return link
    found = (file.parent / path).resolve()
    if not found.is_relative_to(ROOT):
        return link
    place = _places().get(str(found.relative_to(ROOT)))
    if place is None and found.parent == ROOT / "sdk/examples":
        place, anchor = PLACES["sdk/examples"], found.name.replace(".", "")
    leads_to = found if place is None else DOCS / place
    return os.path.relpath(leads_to, page.parent) + (f"#{anchor}" if anchor else "")


@cache
def _places() -> Mapping[str, str]:
    """Files and folders of the repository, each with the page that has it. A folder is where its design is told."""
    places = {}
    for name in names():
        for file, options in _included(DOCS / f"{name}.md"):
            if not options:
                source = str(file.relative_to(ROOT))
                places[source] = f"{name}.md"
                if file.name == "DESIGN.md":
                    places[str(file.parent.relative_to(ROOT))] = f"{name}.md"
    return places | PLACES


def _included(page: Path) -> list[tuple[Path, str]]:
    found = _DIRECTIVE.findall(page.read_text(encoding="utf-8"))
    return [((page.parent / name).resolve(), options) for kind, name, options in found if kind == "include"]
