"""Decode the text files that operators write. They are UTF-8, with or without a byte order mark."""

from pathlib import Path

NOT_UTF_8 = "is not UTF-8 text. Save it as UTF-8."


class EncodingError(ValueError):
    """A file is not UTF-8 text. The message continues a sentence about the file, and gives the remedy."""


def decode_text(data: bytes) -> str:
    """Decode UTF-8 with or without a byte order mark. Raises EncodingError."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise EncodingError(NOT_UTF_8) from None


def key_lines(data: bytes) -> list[str]:
    """Return the keys in a key file. After files were concatenated, each line may have a byte order mark."""
    lines = decode_text(data).replace("\r", "\n").split("\n")
    return [key for line in lines if (key := line.removeprefix("\ufeff").strip())]


def encoding_problem(*paths: Path) -> str:
    """Return why a library may have failed to parse one of these PEM files, or "" if their encoding is right."""
    for path in paths:
        try:
            decode_text(path.read_bytes())
        except EncodingError as error:
            return f"{path} {error} Its format must be PEM."
        except OSError:  # the library's own error says more
            continue
    return ""
