"""Read what the workers and producers of a queue have printed."""

from collections.abc import Iterable
from typing import Any

from tests.clients.program import ClientProgram


def said(programs: Iterable[ClientProgram], fact: str) -> list[dict[str, Any]]:
    """Return the output lines of all programs that contain this field."""
    return [line for program in programs for line in program.seen() if fact in line]
