"""Format plain-text tables and sanitize untrusted text for the terminal.

Names, keys and error texts come from agents. Their control characters are replaced, because they could move the cursor
or overwrite earlier output.
"""

import shutil
import sys
import unicodedata
from collections.abc import Collection, Sequence

from runstate_api.core.unsafe_text import UNSAFE_CHARACTERS, escape_invisible

MIN_COLUMN_WIDTH = 6  # columns are never truncated below this width


def table(
    headings: Sequence[str], rows: Sequence[Sequence[object]], *, width: int | None = None, cut: Collection[str] = ()
) -> str:
    """Format a table with two spaces between columns and no trailing spaces. None is shown as a dash.

    Args:
        width: The terminal width to fit the table into, or None for no limit.
        cut: The headings of the columns that may be truncated, widest first. The last column is truncated at the end.
            Others are truncated in the middle, because keys often differ only in their suffix.
    """
    lines = [list(headings)] + [["-" if cell is None else sanitize(str(cell)) for cell in row] for row in rows]
    widths = [max(display_width(line[column]) for line in lines) for column in range(len(headings))]
    if width is not None:
        _narrow(widths, [column for column, heading in enumerate(headings) if heading in cut], width)
    return "\n".join(
        "  ".join([*map(_fit_cell, line[:-1], widths, strict=False), truncate(line[-1], widths[-1])]).rstrip()
        for line in lines
    )


def sanitize(text: str) -> str:
    """Replace each character that is unsafe to print with U+FFFD, and spell out the invisible ones."""
    return UNSAFE_CHARACTERS.sub("\N{REPLACEMENT CHARACTER}", escape_invisible(text))


def sanitize_lines(text: str) -> str:
    """Sanitize text that has several lines, keeping its line breaks."""
    return "\n".join(map(sanitize, text.split("\n")))


def display_width(text: str) -> int:
    """Return the number of terminal columns that the text occupies."""
    if text.isascii():
        return len(text)
    return sum(_columns(character) for character in text)


def truncate(text: str, width: int) -> str:
    """Truncate the text to `width` columns, ending with an ellipsis if anything was removed."""
    if display_width(text) <= width:
        return text
    kept, left = "", width - 1
    for character in text:
        left -= _columns(character)
        if left < 0:
            break
        kept += character
    return kept + "…"


def terminal_width() -> int | None:
    """Return the terminal's width, or None if standard output is a file or a pipe."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def _columns(character: str) -> int:
    if unicodedata.combining(character) or unicodedata.category(character) in ("Mn", "Me", "Cf"):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1


def _fit_cell(cell: str, width: int) -> str:
    if display_width(cell) > width:
        end = len(cell)
        while display_width(cell[end - 1 :]) <= width // 3:
            end -= 1
        cell = truncate(cell, width - display_width(cell[end:])) + cell[end:]
    return cell + " " * (width - display_width(cell))


def _narrow(widths: list[int], columns: Sequence[int], width: int) -> None:
    """Shrink the widest of the given columns until the table fits or all have reached the minimum width."""
    over = sum(widths) + 2 * (len(widths) - 1) - width
    while over > 0:
        widest = max(columns, key=lambda column: widths[column], default=None)
        if widest is None or widths[widest] <= MIN_COLUMN_WIDTH:
            return
        widths[widest] -= 1
        over -= 1
