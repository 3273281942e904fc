"""Recognize the arguments that agent frameworks pass to a tool, and the exceptions with which a tool steers its agent.

Classes are matched by their name and top-level package, so no framework is imported.
"""

from __future__ import annotations

import re

# Each class, with the attribute that holds the application's own data, if it has one.
_CONTEXTS = {
    ("agents", "RunContextWrapper"): "context",
    ("agents", "ToolContext"): "context",
    ("pydantic_ai", "RunContext"): "deps",
    ("google", "ReadonlyContext"): "state",  # the base of ADK's ToolContext
    ("langgraph", "Runtime"): "context",
    ("langgraph", "ToolRuntime"): "context",
    ("langgraph", "BaseStore"): "",
    ("langchain_core", "BaseCallbackManager"): "",
    ("langchain_core", "BaseRunManager"): "",
}
# What a tool may write to, if that is not just its data. ADK collects the changes of each call in `actions`.
_WRITABLE = {
    ("pydantic_ai", "RunContext"): ("deps", "usage.requests"),
    ("google", "ReadonlyContext"): ("actions.state_delta", "actions"),
}
# These pause or finish the agent, or hand over to another one.
_PAUSES = {
    ("langgraph", "GraphBubbleUp"),
    ("pydantic_ai", "ApprovalRequired"),
    ("pydantic_ai", "CallDeferred"),
    ("minisweagent", "Submitted"),
}
_CONTROL_FLOW = _PAUSES | {
    # These are replies to the model. OnceFailedError in their place would end the agent.
    ("pydantic_ai", "ModelRetry"),
    ("pydantic_ai", "ToolFailed"),
    ("langchain_core", "ToolException"),
}
_ANNOTATIONS = {name for _, name in _CONTEXTS} | {"InjectedStore", "Callbacks"}


def is_context(value: object) -> bool:
    """Return whether an argument is a framework's context, store or callback manager."""
    return any(each in _CONTEXTS for each in _classes(value))


def data_attribute(context: object) -> str | None:
    """Return the name of the attribute in which a context carries the application's data, or None if it has none."""
    names = (_CONTEXTS.get(each) for each in _classes(context))
    return next((name for name in names if name and getattr(context, name, None) is not None), None)


def writable(value: object) -> tuple[str, ...]:
    """Return the paths of the attributes through which a tool can change its agent's run, if it is given this value."""
    kind = next((each for each in _classes(value) if _CONTEXTS.get(each)), None)
    return () if kind is None else _WRITABLE.get(kind, (_CONTEXTS[kind],))


def names_context(annotation: object) -> bool:
    """Return whether an annotation, which may be a string, mentions a class that `is_context` accepts."""
    return not _ANNOTATIONS.isdisjoint(re.findall(r"\w+", str(annotation)))


def is_control_flow(error: BaseException) -> bool:
    """Return whether an exception is addressed to the framework, and so does not count as a failed attempt."""
    return not _CONTROL_FLOW.isdisjoint(_classes(error))


def is_pause(error: BaseException) -> bool:
    """Return whether an exception pauses or finishes the agent, or hands over to another one, which is no failure."""
    return not _PAUSES.isdisjoint(_classes(error))


def _classes(value: object) -> list[tuple[str, str]]:
    return [(str(kind.__module__).partition(".")[0], kind.__name__) for kind in type(value).__mro__]
