"""Define the queue of a failure hook."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from runstate._core.identity.definitions import define
from runstate.errors import ConfigError
from runstate.limits.calls.wrapper import check_function
from runstate.queues.failures import hook_handler
from runstate.queues.queue import HookOf, Queue, with_handler

SUFFIX = ".on_failure"  # the cluster derives the same name
# The cluster sends a hook's jobs, deletes them soon after their success, and no caller has their IDs.
REFUSED_OPTIONS = ("key", "label", "ttl", "partition", "per_partition", "keep_history", "stream")


def define_hook(agent: Callable[..., Queue[Any, Any]], hook_of: HookOf, options: Mapping[str, Any]) -> Queue[Any, Any]:
    """Return the queue that runs a function as the hook of another, and register it for `serve`. Raises ConfigError."""
    queue = hook_of.queue
    check_function(hook_of.function, "on_failure")
    if not isinstance(hook_of.undo, bool | None):
        raise ConfigError(f"undo: must be True or False, not {hook_of.undo!r:.80}")
    if refused := [name for name in REFUSED_OPTIONS if name in options]:
        raise ConfigError(f"on_failure: {refused[0]}= does not apply to a hook; omit it")
    if (problem := _obstacle(queue, hook_of.function, undo=hook_of.undo)) is not None:
        raise ConfigError(f"on_failure: queue {queue.name!r} {problem}")
    unhandled = agent(queue.name + SUFFIX, **options)
    unhandled.hook_of = hook_of
    return with_handler(unhandled, hook_handler(hook_of.function, queue.codecs.input, undo=bool(hook_of.undo)))


def _obstacle(queue: Queue[Any, Any], function: Callable[..., Any], *, undo: bool | None) -> str | None:
    if queue.hook_of is not None:
        return "is a hook itself. A hook that fails starts no other, so alert on its failed jobs instead"
    if queue.handler is None:
        return "has no handler. Define the hook on the queue that the worker defines"
    if undo and queue.settings.durable is None:
        return "has no steps to undo. Define it with `runstate.agent`, or omit undo="
    if undo is None and queue.settings.durable is not None:
        return (
            "is durable, so a retry replays the steps that the hook may have undone. Pass undo=True if the hook "
            "releases or reverses anything that the job has done, and undo=False otherwise"
        )
    earlier = None if queue.hook is None else queue.hook.hook_of
    if earlier is not None and define(earlier.function).name != define(function).name:  # a notebook repeats a cell
        return f"already has the hook {define(earlier.function).name}. A queue has one, so call both functions from it"
    return None
