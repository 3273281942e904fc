"""The documentation for language models: `llms.txt` says what there is, `llms-full.txt` has it, pages are Markdown.

The form of llms.txt is that of llmstxt.org. All of it is made of the pages as people read them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from ops.docgen import pages

# Too long, or of no use to who uses a cluster: listed in llms.txt, and not part of llms-full.txt.
APART = ("client", "http-reference", "changes", "inside/")


def order(toctree: Mapping[str, Sequence[str]], name: str = "index") -> list[str]:
    """All pages as the table of contents has them, beginning with this one."""
    return [name, *(below for child in toctree.get(name, ()) for below in order(toctree, child))]


def write(folder: Path, names: Sequence[str]) -> None:
    texts = {name: _plain(pages.text(name)) for name in names}
    for name, text in texts.items():
        (folder / f"{name}.md").write_text(text, encoding="utf-8")
    (folder / "llms.txt").write_text(_listed(texts), encoding="utf-8")
    full = [f"<!-- {name}.md -->\n\n{text}" for name, text in texts.items() if not name.startswith(APART)]
    (folder / "llms-full.txt").write_text("\n".join(full), encoding="utf-8")


def title(text: str) -> str:
    found = re.search(r"^# (.+)$", text, re.MULTILINE)
    assert found, text[:200]
    return found[1].replace("`", "")


def summary(text: str) -> str:
    """The first sentence under the title."""
    paragraph = re.split(r"\n\s*\n", text.partition(f"\n# {title(text)}")[2] or text.partition("\n")[2])
    first = next(part for part in map(str.strip, paragraph) if part and part[0] not in "!<`:|#(")
    words = re.sub(r"\[([^\]]+)\]\([^)]+\)", r"\1", " ".join(first.split()))
    return words[0].upper() + re.split(r"(?<=[.:!?]) (?=[A-Z`])", words)[0][1:].rstrip(":")


def _listed(texts: Mapping[str, str]) -> str:
    first = next(iter(texts.values()))
    lines = [f"# {title(first)}", "", f"> {summary(first)}", "", "## Pages", ""]
    lines += [f"- [{title(text)}]({name}.md): {summary(text)}" for name, text in texts.items()]
    lines += ["", "## All in one", "", "- [llms-full.txt](llms-full.txt): the guides in one file", ""]
    return "\n".join(lines)


def _plain(text: str) -> str:
    """Without what only Sphinx understands."""
    text = re.sub(r"^```\{toctree\}\n.*?^```\n", "", text, flags=re.MULTILINE | re.DOTALL)
    text = re.sub(r"^<!-- .* -->\n", "", text, flags=re.MULTILINE)
    text = re.sub(r"!\[([^\]]+)\]\([^)]+\)", r"(Picture: \1.)", text)
    return re.sub(r"\n{3,}", "\n\n", text).strip() + "\n"
