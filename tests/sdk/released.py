"""Call functions of a released client in a subprocess, to compare their results with this SDK's."""

import json
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from tests.clients.released import installed

# Values travel as Python literals, so that floats, surrogates and tuples arrive as they are.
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
    """calls: module, function, positional arguments. Of each ["is", value] or ["raises", name of the class]."""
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
    """The same of a function of ours."""
    try:
        return ["is", function(*arguments)]
    except Exception as error:
        return ["raises", type(error).__name__]
