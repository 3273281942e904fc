"""Recognize the arguments that agent frameworks pass to a tool, and the exceptions with which a tool steers its agent.

Classes are matched by their name and top-level package, so no framework is imported.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import setitem
from typing import Any, NamedTuple

from runstate._core.identity.definitions import record_fields
from runstate._core.identity.keys import canonical_json


class Data(NamedTuple):
    """A part of a context that holds the application's data, or through which a tool can change its agent's run.

    Attributes:
        path: The attributes that lead to it, or nothing if it is the context itself.
        view: Returns the plain data in it.
        put: If it is a store, sets one of its values, or removes it if given none.
        shared: If each call has a store of its own, the attribute that those have in common.
    """

    path: str
    view: Callable[[Any], object] = lambda value: value
    put: Callable[..., None] | None = None
    shared: str = ""

    def find(self, context: Any) -> object:
        for name in filter(None, self.path.split(".")):
            context = context[name] if type(context) is dict else getattr(context, name)
        return context

    def read(self, context: object) -> object:
        return self.view(self.find(context))


def _workflow_state(store: Any) -> Any:
    """Return the state in LlamaIndex's store. Its public methods are async, or fail on values that are not JSON."""
    if store._storage._record is not None:
        with suppress(StopIteration):  # in memory, it loads the state of an earlier run without waiting
            store.ensure_seeded().send(None)
    state = store._storage._record.data
    return getattr(state, "_data", state)  # an untyped state has its values in `_data`


def _put_workflow_state(store: Any, name: str, *value: object) -> None:
    state = _workflow_state(store)
    entries = state if isinstance(state, dict) else vars(state)
    if value:
        [entries[name]] = value
    else:
        entries.pop(name, None)


def _put_agent_state(state: Any, name: str, *value: object) -> None:
    (state.set if value else state.delete)(name, *value)


def _watched_state(state: Any) -> object:
    """ADK stores a change inside a value only if the tool has read that value."""
    for name in state.to_dict():
        state.get(name)
    return state._value


def _invocation_state(state: Mapping[str, object]) -> object:
    """Leave out what Strands itself writes, also for a sub-agent that a tool passes the state to."""
    own = ("agent", "model", "messages", "system_prompt", "tool_config")
    return {name: each for name, each in state.items() if not (name in own or name.startswith("event_loop_"))}


def _delegated_usage(usage: object) -> object:
    """Leave out what pydantic-ai counts while a parallel tool runs."""
    return {name: each for name, each in vars(usage).items() if name != "tool_calls"}


def _graph_state(state: object) -> object:
    """Leave out what LangGraph's agents write at every turn."""
    if (fields := state if isinstance(state, dict) else record_fields(state)) is None:
        return None  # a list of messages
    return {name: each for name, each in fields.items() if name not in ("messages", "remaining_steps", "is_last_step")}


def _graph_settings(config: Mapping[str, Any] | None) -> object:
    settings = (config or {}).get("configurable", {})
    return {name: each for name, each in settings.items() if not name.startswith(("__", "checkpoint_"))}


def _session_state(state: Any) -> object:
    return state.to_dict() if hasattr(state, "to_dict") else state


# Each class, with the parts that hold the application's own data. A tool can write to the first.
_CONTEXTS: dict[tuple[str, str], tuple[Data, ...]] = {
    ("agents", "RunContextWrapper"): (Data("context"),),
    ("agents", "ToolContext"): (Data("context"),),
    ("pydantic_ai", "RunContext"): (Data("deps"),),
    ("google", "ReadonlyContext"): (Data("state", _session_state), Data("user_id")),  # the base of ADK's ToolContext
    ("langgraph", "Runtime"): (Data("context"),),
    ("langgraph", "ToolRuntime"): (Data("context"), Data("state", _graph_state), Data("config", _graph_settings)),
    ("langgraph", "BaseStore"): (),
    ("langchain_core", "BaseCallbackManager"): (),
    ("langchain_core", "BaseRunManager"): (),
}
_CONFIG = ("langchain_core", "RunnableConfig")
# Only `step` leaves these out. Under `once`, that would share a result between the users whom they identify.
_STEP_CONTEXTS: dict[tuple[str, str], tuple[Data, ...]] = {
    ("workflows", "Context"): (Data("store", _workflow_state, _put_workflow_state),),  # LlamaIndex
    ("strands", "ToolContext"): (
        Data("agent.state", lambda state: state.get(), _put_agent_state),
        Data("invocation_state", _invocation_state),
    ),
    ("agno", "RunContext"): (Data("session_state"), Data("dependencies")),
    ("agent_framework", "FunctionInvocationContext"): (Data("session.state"), Data("kwargs")),
    ("haystack", "State"): (Data("data"),),
    ("autogen_core", "CancellationToken"): (),
    ("semantic_kernel", "Kernel"): (),
    _CONFIG: (Data("configurable"),),
}
# These are part of a call's key, but that part is the same for every client of a server.
_MCP_CONTEXTS = {("fastmcp", "Context"), ("mcp", "Context")}
# What a tool may write to. An MCP server's `lifespan_context` belongs to no job.
_WRITABLE = {
    **{kind: parts[:1] for kind, parts in _CONTEXTS.items() if parts},
    **_STEP_CONTEXTS,
    ("pydantic_ai", "RunContext"): (Data("deps"), Data("usage", _delegated_usage)),
    ("google", "ReadonlyContext"): (Data("actions"), Data("state", _watched_state, setitem, shared="_value")),
    ("semantic_kernel", "KernelArguments"): (Data(""),),  # which is part of the key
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


def is_step_context(value: object) -> bool:
    """Return whether an argument is a framework's context, and so does not identify the call of a step."""
    # One that is plain data has always been part of the key, and jobs in progress have recorded it so.
    return is_context(value) or (any(each in _STEP_CONTEXTS for each in _classes(value)) and not has_key(value))


def is_mcp_context(value: object) -> bool:
    return any(each in _MCP_CONTEXTS for each in _classes(value))


def has_key(value: object) -> bool:
    try:
        canonical_json(value)
    except Exception:  # also from the `model_dump` of a framework's class
        return False
    return True


def data_of(context: object) -> object:
    """Return the application's data in a context: its only part that has any, several parts by name, or None."""
    parts = next((_CONTEXTS[each] for each in _classes(context) if each in _CONTEXTS), ())
    values = {part.path: part.read(context) for part in parts if hasattr(context, part.path)}
    found = {name: each for name, each in values.items() if each is not None and not (type(each) is dict and not each)}
    return found if len(found) > 1 else next(iter(found.values()), None)


def writable(value: object) -> tuple[Data, ...]:
    """Return the parts through which a tool can change its agent's run, if it is given this value."""
    return next((_WRITABLE[each] for each in _classes(value) if each in _WRITABLE), ())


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
    if type(value) is dict and value.keys() >= {"callbacks", "configurable", "recursion_limit"}:
        return [_CONFIG]  # a TypedDict has no class at run time
    return [(str(kind.__module__).partition(".")[0], kind.__name__) for kind in type(value).__mro__]
