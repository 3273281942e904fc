"""The cases in `sdk/fixtures`, which the tests of the TypeScript SDK also read."""

import json
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parents[3] / "sdk" / "fixtures"


def cases(file: str, name: str) -> list[Any]:
    found: list[Any] = json.loads((FOLDER / f"{file}.json").read_text(encoding="utf-8"))[name]
    assert found, f"{file}.json has no {name}"
    return found
