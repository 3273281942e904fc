"""Decode the text files that operators write, as editors and shells on any platform save them."""

import codecs
from contextlib import suppress
from pathlib import Path

_UTF_16 = "is encoded as UTF-16 or UTF-32; save it as UTF-8"


class EncodingError(ValueError):
    """A file is not UTF-8 text. The message continues a sentence about the file, and gives the remedy."""


def decode_text(data: bytes) -> str:
    """Decode UTF-8 with or without a byte order mark. Raises EncodingError."""
    if _is_wide(data):
        raise EncodingError(_UTF_16)
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise EncodingError(f"is not UTF-8 text (line {line}); save it as UTF-8") from None


def key_lines(data: bytes) -> list[str]:
    """Return the keys in a key file. After files were concatenated, each line may have a byte order mark."""
    lines = decode_text(data).replace("\r", "\n").split("\n")
    return [key for line in lines if (key := line.removeprefix("\ufeff").strip())]


def encoding_problem(*paths: Path) -> str:
    """Return why a library may have failed to parse one of these PEM files, or "" if their encoding is right."""
    for path in paths:
        with suppress(OSError), path.open("rb") as file:
            if _is_wide(file.read(4)):
                return f"{path} {_UTF_16}"
    return ""


def _is_wide(data: bytes) -> bool:
    """Return whether the data starts like UTF-16 or UTF-32: with a byte order mark, or with a padded character."""
    return data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in data[:2]
