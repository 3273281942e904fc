"""Counted nouns for messages."""


def pluralize(count: int, one: str, more: str = "") -> str:
    """Format a count with the singular (`one`) or plural (`more`, by default `one` + "s") of a noun."""
    return f"{count} {one if count == 1 else more or one + 's'}"
