"""The reference of the Python client, from its signatures and docstrings.

What there is in two colours stands once: a docstring that only says "As `X`." belongs to the twin of X. In docstrings
of the house a sentence that begins with names in small letters and a colon tells of arguments or fields; here these
become lists.
"""

import inspect
import re
import textwrap
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import Any, is_typeddict

import runstate
import runstate.testing
from ops.docgen.cli_reference import NOTE
from runstate import codes, config, errors, holds, signals, units
from runstate.handles import (
    barriers,
    budgets,
    claims,
    clients,
    deliveries,
    diagnostics,
    events,
    groups,
    mailbox_settings,
    mailboxes,
    pools,
    quotas,
    requirements,
    reservations,
    scopes,
    tasks,
    timers,
    work_limits,
)
from runstate.verbs import context, jobs, queues, watching

# Of each section the modules. The first one's docstring introduces it.
SECTIONS: dict[str, Sequence[ModuleType]] = {
    "What verbs give": [context, signals, queues, jobs, watching],
    "Clients": [clients, config],
    "Runs": [scopes],
    "Leases": [lease, acquire],
    "Claims": [claims],
    "Quotas": [quotas],
    "Pools": [pools],
    "Budgets": [budgets, reservations, charges],
    "Mailboxes": [mailboxes, mailbox_settings, requirements],
    "Tasks": [tasks],
    "Deliveries": [deliveries],
    "Task groups": [groups],
    "Barriers": [barriers],
    "Timers": [timers],
    "Work limits": [work_limits],
    "Events": [events, event_stream],
    "Who works and who waits": [diagnostics],
    "Durations and money": [units],
    "Errors": [errors, codes],
    "A server for tests": [runstate.testing],
}
# Public between the files of the client, and of no use outside.
INSIDE = {"Address", "AnyOf", "AsyncQueue", "Flag", "Held", "Hold", "OpenQueue", "RunEvents", "Settings", "WatchVerbs"}
INSIDE |= {"Bill", "Code", "Wanted", "Options.changed", "Queue.address", "Queue.task"}
CONSTRUCTED = {"AsyncRunstate"}  # by users; all else is given to them
LINE = 100
# Some functions have another name for users than for the files of the client.
NAMES = {getattr(runstate, name): name for name in runstate.__all__ if inspect.isfunction(getattr(runstate, name))}

BEGINNING = """\
# The Python client

What everything is called, takes and gives; [its README](../../sdk/README.md) tells how to use it. Handles stand here as
asynchronous code has them. Blocking code has the same without `await`, in classes whose names begin with `Blocking`.

## Verbs

Functions of the module `runstate`, and methods of `Runstate`. Its options are those of `AsyncRunstate`, and the name of
the `run` to join.
"""

_NAMES = re.compile(r"[a-z]\w*(?:(?:, | to | or )[a-z]\w*)*")
_NAME = re.compile(r"\b(?!(?:or|to)\b)\w+")
# Where an argument is told of, or what is raised.
_PART = re.compile(rf"(?<=[.)`]) (?={_NAMES.pattern}: |Raises )")
_EXAMPLE = re.compile(r"((?:^ {4}.*\n|^\n(?= {4}))+)", re.MULTILINE)
_TWIN = re.compile(r"As `[\w.()]+`\.")


def reference() -> str:
    """The whole page."""
    lines = [NOTE, BEGINNING]
    for name, verb in _verbs():
        lines += _function(f"runstate.{name}", verb, 3)
        if hasattr(runstate, f"a{name}"):
            lines += [f"For asynchronous code: `runstate.a{name}(…)`.", ""]
    for title, modules in SECTIONS.items():
        lines += [f"## {title}", "", *_prose(inspect.getdoc(modules[0]) or "")]
        for value in (value for module in modules for value in _public(module)):
            lines += _class(value) if inspect.isclass(value) else _function(NAMES.get(value, value.__name__), value, 3)
    return "\n".join(lines).rstrip() + "\n"


def _verbs() -> Iterator[tuple[str, Callable[..., Any]]]:
    """In the order in which the module has them."""
    for name, value in vars(runstate).items():
        owned = inspect.ismethod(value) and isinstance(value.__self__, runstate.Runstate)
        if (owned or isinstance(value, watching.RunEvents)) and not (name[0] == "a" and hasattr(runstate, name[1:])):
            yield name, value if owned else value.__call__


def _public(module: ModuleType) -> Iterator[Any]:
    """What it defines for users: first what does something, then what only tells something."""
    own = {
        value.__name__: value
        for name, value in vars(module).items()
        if getattr(value, "__module__", None) == module.__name__
        and not name.startswith(("_", "Blocking"))
        and name not in INSIDE
        and (inspect.isclass(value) or value in NAMES or name in getattr(module, "__all__", ()))
    }
    yield from sorted(own.values(), key=lambda value: bool(_fields(value)))


def _class(kind: type) -> list[str]:
    bases = [
        base.__name__ for base in kind.__bases__ if base.__module__.startswith("runstate") and base.__name__[0] != "_"
    ]
    lines = [f"### {kind.__name__}" + (f" ({', '.join(bases)})" if bases else ""), ""]
    if kind.__name__ in CONSTRUCTED:
        lines += ["```python", *_signature(kind.__name__, kind), "```", ""]
    if fields := _fields(kind):
        lines += ["```python", *fields, "```", ""]
    lines += _prose(inspect.cleandoc(kind.__doc__ or ""))
    if issubclass(kind, Exception):
        return lines
    # What it has from classes that are told of elsewhere is told there.
    for owner in [*(one for one in kind.__mro__[1:] if one.__name__.startswith("_")), kind]:
        for name, member in vars(owner).items():
            full = f"{kind.__name__}.{name}"
            if name.startswith("_") or full in INSIDE or _TWIN.fullmatch(getattr(member, "__doc__", None) or ""):
                continue
            if isinstance(member, property):
                lines += [f"#### {full}", "", *_prose(inspect.getdoc(member) or "")]
            elif inspect.isfunction(member):
                lines += _function(full, member, 4)
    return lines


def _fields(kind: Any) -> list[str]:
    """Of a record; nothing of what is none."""
    if not (is_typeddict(kind) or hasattr(kind, "__dataclass_fields__")):
        return []
    owners = [one for one in reversed(kind.__mro__) if one is not object]
    types = {name: type_ for owner in owners for name, type_ in inspect.get_annotations(owner).items()}
    return [f"{name}: {getattr(type_, '__forward_arg__', type_)}" for name, type_ in types.items()]


def _function(name: str, function: Callable[..., Any], level: int) -> list[str]:
    word = "async def" if inspect.iscoroutinefunction(function) else "def"
    signature = _signature(f"{word} {name.rpartition('.')[2]}", function)
    return [f"{'#' * level} {name}", "", "```python", *signature, "```", "", *_prose(inspect.getdoc(function) or "")]


def _signature(name: str, function: Callable[..., Any]) -> list[str]:
    """As it is written, on one line if it fits. Annotations are texts, whose quotes nobody wrote."""
    signature = inspect.signature(function)
    whole = signature.replace(parameters=[one for one in signature.parameters.values() if one.name != "self"])
    text = name + re.sub(r"(: |-> )'([^']+)'", r"\1\2", str(whole))
    if len(text) <= LINE:
        return [text]
    inner, _, gives = text.removeprefix(f"{name}(").rpartition(")")
    return [f"{name}(", *(f"    {one}," for one in re.split(r", (?=\*|\w+: )", inner)), f"){gives}"]


def _prose(doc: str) -> list[str]:
    """A docstring as Markdown, with an empty line at its end."""
    lines: list[str] = []
    for place, part in enumerate(_EXAMPLE.split(doc + "\n")):
        if place % 2:
            language = "text" if "├──" in part else "python"
            lines += [f"```{language}", *textwrap.dedent(part).strip("\n").splitlines(), "```", ""]
            continue
        for paragraph in filter(None, map(str.strip, part.split("\n\n"))):
            lines += _sentences(" ".join(paragraph.split()))
    return lines


def _sentences(paragraph: str) -> list[str]:
    lines: list[str] = []
    for part in _PART.split(paragraph):
        names, colon, told = part.partition(": ")
        if colon and _NAMES.fullmatch(names):
            lines.append("- " + _NAME.sub(r"`\g<0>`", names) + colon + told)
        else:
            lines += ["", part, ""] if lines and lines[-1] else [part, ""]
    return [*lines, ""] if lines[-1] else lines
