"""Plain text for the terminal: tables whose columns fit, and text of strangers made harmless.

Names, keys and errors are written by agents. No control character of theirs reaches the terminal: it could move the
cursor, or forge what stands above it.
"""

import re
import shutil
import sys
import unicodedata
from collections.abc import Collection, Sequence

NARROWEST = 6  # no column is cut to less

# Control characters, and those that turn the direction of what follows them.
_UNSHOWN = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def table(
    headings: Sequence[str], rows: Sequence[Sequence[object]], *, width: int | None = None, cut: Collection[str] = ()
) -> str:
    """Columns as wide as their widest cell, two spaces apart, without trailing spaces; None is shown as a dash.

    width: of the terminal, in columns; where the lines are longer, the columns with the headings in `cut` are
    shortened, the widest first: the last column at its end, others in the middle, for keys often differ at their end.
    """
    lines = [list(headings)] + [["-" if cell is None else harmless(str(cell)) for cell in row] for row in rows]
    widths = [max(columns_of(line[column]) for line in lines) for column in range(len(headings))]
    if width is not None:
        _narrow(widths, [column for column, heading in enumerate(headings) if heading in cut], width)
    return "\n".join(
        "  ".join([*map(_padded, line[:-1], widths), shortened(line[-1], widths[-1])]).rstrip() for line in lines
    )


def harmless(text: str) -> str:
    """The text with a replacement character for each that is no plain text."""
    return _UNSHOWN.sub("\N{REPLACEMENT CHARACTER}", text)


def columns_of(text: str) -> int:
    """How many columns of a terminal the text takes."""
    if text.isascii():
        return len(text)
    return sum(_columns(character) for character in text)


def shortened(text: str, width: int) -> str:
    """The text in at most so many columns, with an ellipsis where something is left out."""
    if columns_of(text) <= width:
        return text
    kept, left = "", width - 1
    for character in text:
        left -= _columns(character)
        if left < 0:
            break
        kept += character
    return kept + "…"


def terminal_width() -> int | None:
    """How many columns the terminal has; None where standard output is a file or a pipe, which has no end."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def _columns(character: str) -> int:
    if unicodedata.combining(character) or unicodedata.category(character) in ("Mn", "Me", "Cf"):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1


def _padded(cell: str, width: int) -> str:
    if columns_of(cell) > width:
        end = len(cell)
        while columns_of(cell[end - 1 :]) <= width // 3:
            end -= 1
        cell = shortened(cell, width - columns_of(cell[end:])) + cell[end:]
    return cell + " " * (width - columns_of(cell))


def _narrow(widths: list[int], columns: Sequence[int], width: int) -> None:
    """Take from the widest of these columns until the line fits, or none can give more."""
    over = sum(widths) + 2 * (len(widths) - 1) - width
    while over > 0:
        widest = max(columns, key=lambda column: widths[column], default=None)
        if widest is None or widths[widest] <= NARROWEST:
            return
        widths[widest] -= 1
        over -= 1
