"""Call functions of a released client in a subprocess, to compare their results with this SDK's."""

import json
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from tests.clients.released import installed

# Values are passed as Python literals, which preserves floats, surrogates and tuples.
_PROGRAM = """
import ast, importlib, json, sys
def outcome(module, function, arguments):
    try:
        return ["is", getattr(importlib.import_module(module), function)(*arguments)]
    except Exception as error:
        return ["raises", type(error).__name__]
inf, nan = float("inf"), float("nan")
calls = eval(sys.stdin.read())
print(json.dumps([outcome(*call) for call in calls]))
"""


def answers(version: str, calls: Sequence[tuple[str, str, list[Any]]]) -> list[list[Any]]:
    """Make each call (module, function, arguments), and return ["is", value] or ["raises", class name] for it."""
    done = subprocess.run(
        [sys.executable, "-S", "-P", "-c", _PROGRAM],
        input=ascii(list(calls)),
        capture_output=True,
        text=True,
        env={"PYTHONPATH": str(installed(version))},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    result: list[list[Any]] = json.loads(done.stdout)
    return result


def ours(function: Any, arguments: list[Any]) -> list[Any]:
    """Like `answers`, for one function of this SDK."""
    try:
        return ["is", function(*arguments)]
    except Exception as error:
        return ["raises", type(error).__name__]
