"""Write the site's files for language models, in the format of llmstxt.org.

`llms.txt` is an index, `llms-full.txt` contains the guides, and each page is also published as Markdown.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

# Long references and internals: listed in llms.txt, but left out of llms-full.txt.
INDEX_ONLY = ("client", "http-reference", "changes", "inside/")


def order(toctree: Mapping[str, Sequence[str]], name: str = "index") -> list[str]:
    """Return `name` and the pages below it, in the order of the table of contents."""
    return [name, *(below for child in toctree.get(name, ()) for below in order(toctree, child))]


def write(source: Path, folder: Path, names: Sequence[str]) -> None:
    """Write the files into `folder`, from the staged pages in `source`."""
    texts = {name: _plain((source / f"{name}.md").read_text(encoding="utf-8")) for name in names}
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / f"{name}.md").write_text(text, encoding="utf-8")
    (folder / "llms.txt").write_text(_index(texts), encoding="utf-8")
    full = [f"<!-- {name}.md -->\n\n{text}" for name, text in texts.items() if not name.startswith(INDEX_ONLY)]
    (folder / "llms-full.txt").write_text("\n".join(full), encoding="utf-8")


def title(text: str) -> str:
    found = re.search(r"^# (.+)$", text, re.MULTILINE)
    assert found, text[:200]
    return found[1].replace("`", "")


def summary(text: str) -> str:
    """Return the first sentence after the title, or the title if the page has no prose."""
    prose = re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
    paragraphs = filter(None, map(str.strip, re.split(r"\n\s*\n", prose)))
    first = next((part for part in paragraphs if part[0] not in "!<:|#("), title(text))
    words = re.sub(r"\[([^\]]+)\]\([^)]+\)", r"\1", " ".join(first.split()))
    return words[0].upper() + re.split(r"(?<=[.:!?]) (?=[A-Z`])", words)[0][1:].rstrip(":")


def _index(texts: Mapping[str, str]) -> str:
    first = next(iter(texts.values()))
    lines = [f"# {title(first)}", "", f"> {summary(first)}", "", "## Pages", ""]
    lines += [f"- [{title(text)}]({name}.md): {summary(text)}" for name, text in texts.items()]
    lines += ["", "## Full text", "", "- [llms-full.txt](llms-full.txt): the guides in one file", ""]
    return "\n".join(lines)


def _plain(text: str) -> str:
    """Remove Sphinx directives and comments, and replace pictures with their alt text."""
    text = re.sub(r"^```\{toctree\}\n.*?^```\n", "", text, flags=re.MULTILINE | re.DOTALL)
    text = re.sub(r"^<!-- .* -->\n", "", text, flags=re.MULTILINE)
    text = re.sub(r"!\[([^\]]+)\]\([^)]+\)", r"(Picture: \1.)", text)
    return re.sub(r"\n{3,}", "\n\n", text).strip() + "\n"
