"""Find and parse the project's Python files, for tests that check the source itself."""

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def modules(*packages: str) -> list[Path]:
    """Return the Python files of the packages, relative to the repository root."""
    found = sorted(path.relative_to(ROOT) for package in packages for path in (ROOT / package).rglob("*.py"))
    assert found, f"no Python files in {packages}"
    return found


def read(path: Path) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


@cache
def parse(path: Path) -> ast.Module:
    return ast.parse(read(path))
