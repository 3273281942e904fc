"""Convert Google-style docstrings to Markdown.

`Args:`, `Attributes:` and `Raises:` become lists. `Returns:`, `Yields:`, `Note:` and `Warning:` become labelled
paragraphs. `Example:` and other indented blocks become code blocks. Short docstrings may also describe fields inline,
as in "name: description. other_name: description."; these become lists too.
"""

import ast
import inspect
import re
from collections.abc import Iterator
from textwrap import dedent

_LIST_SECTIONS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}
_SECTIONS = "|".join([*_LIST_SECTIONS, "Returns", "Yields", "Note", "Warning", "Examples?"])
_INDENTED = r"(?:\n*^ +\S.*\n)+"
_BLOCK = re.compile(
    rf"(?P<fenced>^```.*\n(?:.*\n)*?```\n)"
    rf"|^(?P<section>{_SECTIONS})::?\n(?P<body>{_INDENTED})"
    rf"|(?P<indented>{_INDENTED})"
    rf"|(?P<bullets>(?:^[-*] .*\n(?: +\S.*\n)*)+)"
    rf"|(?P<paragraph>^\S.*\n(?:(?![-*] |```|(?:{_SECTIONS})::?\n)\S.*\n)*)",
    re.MULTILINE,
)
_ITEM_NAMES = re.compile(r"\*{0,2}[\w.]+(?:(?:, | or )\*{0,2}[\w.]+)*(?= \(.*\)$|$)")
_INLINE_NAMES = re.compile(r"[a-z]\w*(?:(?:, | to | or )[a-z]\w*)*")
_INLINE_START = re.compile(rf"(?<=[.)`]) (?={_INLINE_NAMES.pattern}: |Raises )")
_NAME = re.compile(r"\*{0,2}\b(?!(?:or|to)\b)[\w.]+")


def to_markdown(docstring: str) -> list[str]:
    """Return the Markdown lines of a docstring. Each block is followed by an empty line."""
    return [line for block in _blocks(inspect.cleandoc(docstring)) for line in (*block.splitlines(), "")]


def _blocks(text: str) -> Iterator[str]:
    for block in _BLOCK.finditer(text + "\n"):
        if block["fenced"]:
            yield block["fenced"]
        elif block["section"]:
            yield from _section(block["section"], dedent(block["body"]).strip("\n"))
        elif block["indented"]:
            yield _code(dedent(block["indented"]).strip("\n"))
        elif block["bullets"]:
            yield "\n".join(_items(block["bullets"]))
        else:
            yield from _paragraph(" ".join(block["paragraph"].split()))


def _section(name: str, body: str) -> Iterator[str]:
    if name in _LIST_SECTIONS:
        yield f"**{_LIST_SECTIONS[name]}:**"
        yield "\n".join(_list_item(item) for item in _items(body))
    elif name.startswith("Example"):
        yield f"**{name}:**"
        has_prose = _language(body) == "text" and re.search(r"^```|:\n\n +\S", body, re.MULTILINE)
        yield from _blocks(body) if has_prose else [_code(body)]
    else:
        first, _, rest = body.partition("\n\n")
        yield f"**{name}:** {' '.join(first.split())}"
        yield from _blocks(rest)


def _items(text: str) -> list[str]:
    """Split a list into items of one line each. An indented line continues the previous item."""
    return [" ".join(item.split()) for item in re.split(r"\n(?=\S)", text.strip())]


def _list_item(item: str) -> str:
    head, colon, description = item.partition(": ")
    names = _ITEM_NAMES.match(head)
    if not names:
        return f"- {item}"
    return "- " + _NAME.sub(r"`\g<0>`", names[0]) + head[names.end() :] + colon + description


def _paragraph(text: str) -> Iterator[str]:
    items: list[str] = []
    for part in _INLINE_START.split(re.sub("::$", ":", text)):
        names, colon, description = part.partition(": ")
        if colon and _INLINE_NAMES.fullmatch(names):
            items.append("- " + _NAME.sub(r"`\g<0>`", names) + colon + description)
            continue
        if items:
            yield "\n".join(items)
            items = []
        yield part
    if items:
        yield "\n".join(items)


def _code(text: str) -> str:
    return f"```{_language(text)}\n{text}\n```"


def _language(code: str) -> str:
    if code.startswith(">>>"):
        return "pycon"
    try:
        ast.parse(code)
    except SyntaxError:
        return "text"
    return "python"
