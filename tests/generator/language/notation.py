"""Write a program as one Python expression, and read it back.

    agent(model(), parallel(ask(), raise_(outage='once')))

A call is a node, its arguments are the children, and its keywords are the options that differ from `DEFAULTS`. Nodes
are numbered in the order in which they are written.
"""

import ast
import keyword
from itertools import count

from tests.generator.language.trees import PLAIN_GATHER

_CHOICE = {"follow": "step"}
_DECISION = _CHOICE | {"in_step": False}
_EVERY_NODE = {"part": None, "queued": False, "takes": None}
DEFAULTS = {
    "agent": {
        "queue": "pausing",
        "is_doomed": False,
        "is_shared": False,
        "streams": False,
        "turns": 0,
    },
    "ask": {"seconds": None, "notify": None},
    "catch": _CHOICE,
    "clean-up": {"when": "finally"},
    "consultation": _CHOICE | PLAIN_GATHER | {"outage": None, "escalates": False, "notify": None},
    "delay": {"is_first_only": False, "varies": False},
    "job-version": _CHOICE,
    "limited": {"by": "slots"},
    "own-timeout": _DECISION,
    "parallel": {"is_group": False, "settles": False, "permits": None, "is_unordered": False},
    "race": _DECISION | {"then": "leave"},
    "raise": {"outage": "once"},
    "result": _DECISION | {"seconds": None},
    "run": {"is_keyless": False},
    "saga": _CHOICE,
    "start-time": _CHOICE,
    "step": {"attempts": 1, "identity": "arguments", "is_hidden": False},
    "sub-agents": _CHOICE | PLAIN_GATHER | {"catches": False, "has_progress": False},
    "timeout": _DECISION | {"then": "leave", "seconds": 0.3},
    "timer": {"closes": False},
    "tool": _DECISION,
}


def defaults_of(kind):
    return _EVERY_NODE | DEFAULTS.get(kind, {})


def options_of(node):
    """Return the options of a node that differ from the defaults. `rejected` names children by their positions."""
    defaults = defaults_of(node["kind"])
    options = {name: node[name] for name in defaults if node.get(name, defaults[name]) != defaults[name]}
    if "rejected" in options:
        options["rejected"] = [at for at, child in enumerate(node["children"]) if child["id"] in node["rejected"]]
    return options


def write(node):
    name = node["kind"].replace("-", "_")
    options = [f"{option}={value!r}" for option, value in options_of(node).items()]
    return f"{name}{'_' * keyword.iskeyword(name)}({', '.join([*map(write, node['children']), *options])})"


def read(text):
    """Return the program that `write` has returned this text for, with all options filled in."""
    return _read(ast.parse(text.strip(), mode="eval").body, "n", count())


def _read(call, prefix, numbers):
    kind = call.func.id.rstrip("_").replace("_", "-")
    options = {each.arg: ast.literal_eval(each.value) for each in call.keywords}
    if unknown := options.keys() - defaults_of(kind).keys():
        raise ValueError(f"a node of the kind {kind!r} has no option {min(unknown)!r}")
    if options.get("is_shared"):  # all its callers must send the same input
        prefix = "shared"
        numbers = count()
    node = {"kind": kind, "id": f"{prefix}{next(numbers)}"}
    node["children"] = [_read(child, prefix, numbers) for child in call.args]
    if "rejected" in options:
        options["rejected"] = [node["children"][at]["id"] for at in options["rejected"]]
    return node | defaults_of(kind) | options
