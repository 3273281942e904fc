"""Stands for your provider of sandboxes. Creating or deleting a name twice must be harmless."""

from pathlib import Path

BOXES = Path("boxes")


def create(name: str) -> None:
    BOXES.mkdir(exist_ok=True)
    (BOXES / name).write_text("ran ")


def run(name: str, command: str) -> str:
    return (BOXES / name).read_text() + command


def delete(name: str) -> None:
    (BOXES / name).unlink(missing_ok=True)
