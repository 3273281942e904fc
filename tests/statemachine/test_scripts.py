"""Run the golden scripts and compare their recorded output. `--rewrite` regenerates it."""

from __future__ import annotations

from difflib import unified_diff
from pathlib import Path

import pytest

from tests.statemachine.support.script import Script
from tests.statemachine.support.state import underestimated

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    expected = path.read_text(encoding="utf-8")
    script = Script()
    found = script.run(expected)
    assert not underestimated(script.driver.first.store)
    if request.config.getoption("--rewrite"):
        path.write_text(found, encoding="utf-8")
        return
    difference = "\n".join(unified_diff(expected.splitlines(), found.splitlines(), path.name, "now", lineterm=""))
    assert found == expected, f"{difference}\nrun with --rewrite to regenerate the script, then review the diff"
