"""Collect the pages of the documentation site and adapt their links. Run by `make docs` before Sphinx.

The site consists of the Markdown files in ops/docs, the guides that live next to the code (`GUIDES`) and every
DESIGN.md. All of them are written for readers of the repository. `stage` copies them into one folder for Sphinx and
rewrites their relative links:

- A link to a page, or to a folder with a DESIGN.md or README.md that is a page, leads to that page.
- A link to a source file or picture leads to the file, which Sphinx copies into the site.
- A link to any other folder or Markdown file becomes plain text with its path.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent
DOCS = ROOT / "ops/docs"
STAGED = ROOT / "build/docs-source"

# Page name on the site, as used in a `toctree`, to its file.
GUIDES = {
    "changes": "CHANGELOG.md",
    "chaos": "chaos/README.md",
    "contributing": "CONTRIBUTING.md",
    "deploying": "ops/DEPLOYING.md",
    "operating": "ops/RUNBOOK.md",
    "proofs": "tests/PROOFS.md",
    "python": "sdk/README.md",
    "recovery": "ops/RECOVERY.md",
    "releasing": "ops/RELEASING.md",
    "security": "SECURITY.md",
    "typescript": "sdk/typescript/README.md",
    "upgrading": "ops/UPGRADING.md",
}
# Each DESIGN.md in or below these folders becomes the page `inside/<its folder>`.
DESIGN_FOLDERS = ("statemachine", "cluster", "api", "sdk", "chaos")
# Paths that are not on the site, with the page that replaces them in links.
SUBSTITUTES = {"README.md": "index", "ops/docs": "index", "sdk/examples": "index"}

_FENCED = re.compile(r"(^```.*?^```$)", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\[((?:[^\[\]]|\[[^\[\]]*\])*)\]\(([^()\s]+)\)")


def names() -> list[str]:
    """Return the names of the pages in ops/docs: their relative paths without `.md`."""
    return sorted(str(path.relative_to(DOCS).with_suffix("")) for path in DOCS.rglob("*.md"))


def sources() -> dict[str, Path]:
    """Return the file of every page of the site, by page name."""
    files = {name: DOCS / f"{name}.md" for name in names()} | {name: ROOT / path for name, path in GUIDES.items()}
    for folder in DESIGN_FOLDERS:
        for file in sorted((ROOT / folder).rglob("DESIGN.md")):
            parent = file.parent.relative_to(ROOT)
            if not any(part.startswith(".") or part == "node_modules" for part in parent.parts):
                files[f"inside/{parent}"] = file
    return files


def stage(folder: Path) -> None:
    """Write the pages into `folder` and remove obsolete ones. Unchanged files are not touched, so Sphinx skips them."""
    folder = folder.resolve()
    files = sources()
    staged = {file: folder / f"{name}.md" for name, file in files.items()}
    for obsolete in set(folder.rglob("*.md")) - set(staged.values()):
        obsolete.unlink()
    for name, file in files.items():
        text = _rewrite_links(file, staged, folder)
        if name.removeprefix("inside/") in DESIGN_FOLDERS:
            text += _toctree([f"/{other}" for other in files if other.startswith(f"{name}/")])
        page = staged[file]
        if not page.exists() or page.read_text(encoding="utf-8") != text:
            page.parent.mkdir(parents=True, exist_ok=True)
            page.write_text(text, encoding="utf-8")


def _toctree(entries: list[str]) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", "", *entries, "```", ""]) if entries else ""


def _rewrite_links(file: Path, staged: Mapping[Path, Path], folder: Path) -> str:
    """Return the text of `file` with links that work from its staged copy. Code blocks are left unchanged."""

    def rewrite(link: re.Match[str]) -> str:
        label, (path, hash_sign, anchor) = link[1], link[2].partition("#")
        target = (file.parent / path).resolve()
        if not path or not target.is_relative_to(ROOT) or not target.exists():
            return link[0]  # an anchor, a URL, or a broken link that Sphinx will report
        name = str(target.relative_to(ROOT))
        page = next(
            (staged[one] for one in (target, target / "DESIGN.md", target / "README.md") if one in staged), None
        )
        if page is not None:
            return f"[{label}]({os.path.relpath(page, staged[file].parent)}{hash_sign}{anchor})"
        if name in SUBSTITUTES:
            target = folder / f"{SUBSTITUTES[name]}.md"
        elif target.is_dir() or target.suffix == ".md":
            return label if name.endswith(label.strip("`/")) else f"{label} (`{name}`)"
        return f"[{label}]({os.path.relpath(target, staged[file].parent)})"

    pieces = _FENCED.split(file.read_text(encoding="utf-8"))
    pieces[::2] = [_LINK.sub(rewrite, piece) for piece in pieces[::2]]
    return "".join(pieces)


if __name__ == "__main__":
    stage(STAGED)
