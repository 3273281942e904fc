"""Generate the Python client reference from the SDK's signatures and docstrings.

`SECTIONS` lists classes and functions by name, so moving one to another module does not affect the reference.
"""

import inspect
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, is_typeddict

import runstate
import runstate.llm
import runstate.testing
from ops.docgen import docstrings
from ops.docgen.markdown import GENERATED_NOTE

# The names in each section, in order. The docstring of the module that defines the first name introduces the section.
# `Blocking*` classes are omitted because they mirror the async ones.
SECTIONS = {
    "Context, jobs and status": (
        "context use call_through acall_through "
        "RunInfo RunContext BudgetContext LimitContext Signal OnceFunction Queue Failure Backoff RetryLater "
        "step ask aask Question receive areceive receive_any areceive_any job_version job_started_at "
        "Batch Row BatchProgress ReplayReport ReplayProblem "
        "Job JobStatus WaitsFor FoundJob WaitingJob StreamContent part Piece sse SseBody "
        "JobStep StepContent ToolCall RunEvent RunState WorkerStatus Waiting RunStatus"
    ),
    "LLM metering": "Meter MeteredCall",
    "Clients": "AsyncRunstate resolve_config Options Config",
    "Runs": "ScopesAPI ScopeHandle ScopeStatus PurgeResult",
    "Leases": "LeaseState Renewal LeaseView AsyncLease",
    "Claims": "ClaimLease ClaimRef Busy Acquired",
    "Quotas": "QuotasAPI AllowanceRef QuotaSettings QuotaStatus Cooldown Consumed Exhausted report_units",
    "Pools": "PoolsAPI PoolLease PoolRef Full Acquired",
    "Budgets": (
        "BudgetsAPI BudgetRef BudgetSettings ReservationStatus BudgetStatus BudgetReservation Settled Voided "
        "SpendingReport SpendingRow report_cost"
    ),
    "Queues": (
        "MailboxRef Sent MailboxesAPI MailboxSettings MailboxStatus UnitsRequirement BudgetRequirement TaskRequirements"
    ),
    "Tasks": "TaskTicket TaskResult TaskStatus",
    "Deliveries": "DeliveryView Delivery Resources AdmittedWork",
    "Task groups": "GroupsAPI GroupHandle GroupDecision GroupStatus",
    "Barriers": "BarrierHandle BarriersAPI BarrierStatus",
    "Timers": "TimerHandle TimersAPI Fired TimerStatus",
    "Work limits": "WorkLimitsAPI WorkLimit",
    "Events": "EventsAPI EventPage AsyncEvents Aggregate WatchedEvent",
    "Diagnostics": "DiagnosticsAPI Worker Waits RunDetails Explanation",
    "Durations and money": "decimal_to_minor minor_to_decimal",
    "Errors": (
        "RunstateError ConfigError ValidationError ResultTooLargeError AuthError NotFoundError ConflictError "
        "BudgetExceededError StoppedError ScopeCancelledError DeadlineExceededError BarrierCancelledError "
        "LeaseLostError TimeoutError RateLimitError OperationsExhaustedError ResourceExhaustedError "
        "CursorExpiredError OnceFailedError TaskFailedError UnavailableError UnsupportedError InternalError "
        "DeadlockError NonRetryableError DivergedError is_runstate_error map_error"
    ),
    "Test server": "Server server",
    "Fake job": "job FakeJob EmittedEvent failure",
    "Offline replay": "ReplayedJob SentRequest MissingRequest replay areplay",
}
# Members that only the SDK itself uses, although their names have no underscore.
INTERNAL_MEMBERS = {"Options.changed", "Queue.address", "Queue.task"}
# Classes that users instantiate. The SDK creates all the others.
CONSTRUCTED = {"AsyncRunstate", "Backoff", "Meter", "RetryLater"}
MAX_SIGNATURE_WIDTH = 100

INTRODUCTION = """\
# Python client reference

This page lists the functions, classes and errors of the Python client. The [SDK guide](../../../sdk/README.md) shows
how to use them.

Handles are shown in their async form. Synchronous code uses the same methods without `await`, on classes whose names
start with `Blocking`.

## Decorators and functions

These are functions of the `runstate` module and also methods of a `Runstate` client. `Runstate` accepts the options of
[`AsyncRunstate`](#asyncrunstate), plus `run`, the name of the run to join.
"""


def reference() -> str:
    """Return the text of client.md."""
    lines = [GENERATED_NOTE, INTRODUCTION]
    for name, function in _module_functions():
        lines += _function(f"runstate.{name}", function, 3)
        if hasattr(runstate, f"a{name}"):
            lines += [f"Async version: `runstate.a{name}`.", ""]
    for title, names in SECTIONS.items():
        members = _resolve(names.split())
        first = next(iter(members.values()))
        lines += [f"## {title}", "", *_docstring(sys.modules[first.__module__])]
        for name, value in members.items():
            lines += _class(name, value) if inspect.isclass(value) else _function(name, value, 3)
    return "\n".join(lines).rstrip() + "\n"


def _module_functions() -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the functions of `runstate` that belong to its default client, without their async versions."""
    for name, value in vars(runstate).items():
        if name not in runstate.__all__ or _is_async_version(name, runstate):
            continue
        if inspect.ismethod(value):
            yield name, value
        elif name == "events":  # a callable object
            yield name, value.__call__


def _is_async_version(name: str, owner: object) -> bool:
    return name.startswith("a") and hasattr(owner, name[1:])


def _resolve(names: Sequence[str]) -> dict[str, Any]:
    """Look up a section's names: in `runstate`, then in the modules of the preceding names, then in the whole SDK."""
    everywhere = [name for name in sys.modules if name.startswith("runstate.")]
    found: dict[str, Any] = {}
    for name in names:
        if name in runstate.__all__:
            found[name] = getattr(runstate, name)
            continue
        nearby = [value.__module__ for value in found.values()]
        matches = _definitions(name, nearby) or _definitions(name, everywhere)
        if len(matches) != 1:
            raise LookupError(f"the SDK has {len(matches)} definitions of {name}; update SECTIONS in {__file__}")
        found[name] = matches.pop()
    return found


def _definitions(name: str, modules: Sequence[str]) -> set[Any]:
    values = (getattr(sys.modules[module], name, None) for module in modules)
    return {value for value in values if callable(value) and value.__module__.startswith("runstate.")}


def _class(name: str, cls: type) -> list[str]:
    documented = " ".join(SECTIONS.values()).split()
    bases = [
        base.__name__
        for base in cls.__bases__
        if base.__module__.startswith("runstate") and base.__name__ in documented
    ]
    lines = [f"### {name}" + (f" ({', '.join(bases)})" if bases else ""), ""]
    if name in CONSTRUCTED:
        lines += ["```python", *_signature(name, cls), "```", ""]
    if fields := _fields(cls):
        lines += ["```python", *fields, "```", ""]
    lines += docstrings.to_markdown(cls.__doc__ or "")
    if issubclass(cls, Exception):
        return lines
    # Members of private bases are listed here. Members of public bases are listed under those bases.
    for owner in [*(base for base in cls.__mro__[1:] if base.__name__.startswith("_")), cls]:
        for attribute, member in vars(owner).items():
            full_name = f"{name}.{attribute}"
            if attribute.startswith("_") or full_name in INTERNAL_MEMBERS or _is_async_version(attribute, cls):
                continue
            if isinstance(member, property):
                lines += [f"#### {full_name}", "", *_docstring(member)]
            elif inspect.isfunction(member):
                lines += _function(full_name, member, 4)
            else:
                continue
            if hasattr(cls, f"a{attribute}"):
                lines += [f"Async version: `a{attribute}`.", ""]
    return lines


def _fields(cls: Any) -> list[str]:
    """Return `name: type` for each field of a dataclass or TypedDict, and nothing for other classes."""
    if not (is_typeddict(cls) or hasattr(cls, "__dataclass_fields__")):
        return []
    owners = [base for base in reversed(cls.__mro__) if base is not object]
    types = {name: type_ for owner in owners for name, type_ in inspect.get_annotations(owner).items()}
    return [f"{name}: {getattr(type_, '__forward_arg__', type_)}" for name, type_ in types.items() if name[0] != "_"]


def _function(name: str, function: Callable[..., Any], level: int) -> list[str]:
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    signature = _signature(f"{keyword} {name.rpartition('.')[2]}", function)
    return [f"{'#' * level} {name}", "", "```python", *signature, "```", "", *_docstring(function)]


def _signature(name: str, function: Callable[..., Any]) -> list[str]:
    """Format a signature as in the source: without `self` or quoted annotations, and on one line if it fits."""
    signature = inspect.signature(function)
    signature = signature.replace(parameters=[one for one in signature.parameters.values() if one.name != "self"])
    text = name + re.sub(r"(: |-> )'([^']+)'", r"\1\2", str(signature))
    if len(text) <= MAX_SIGNATURE_WIDTH:
        return [text]
    parameters, _, result = text.removeprefix(f"{name}(").rpartition(")")
    return [f"{name}(", *(f"    {one}," for one in re.split(r", (?=\*|\w+: )", parameters)), f"){result}"]


def _docstring(value: object) -> list[str]:
    return docstrings.to_markdown(inspect.getdoc(value) or "")
