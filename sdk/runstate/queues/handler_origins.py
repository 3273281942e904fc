"""Tell a handler that is defined again, as at a reload, from a second handler under the same queue's name."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from runstate._core.identity.definitions import define
from runstate.durable.state.routines import failing_job


@dataclass(frozen=True)
class HandlerOrigin:
    """A handler, and the spec of its module at that time. A reload gives the module a new spec."""

    handler: Callable[[Any], Any]
    spec: object

    @classmethod
    def of(cls, handler: Callable[[Any], Any]) -> HandlerOrigin:
        module = sys.modules.get(getattr(handler, "__module__", ""))
        return cls(handler, getattr(module, "__spec__", None))

    def check_replacement(self, queue: str, later: HandlerOrigin) -> None:
        """Raise ConfigError if a later handler would take the jobs that were meant for this one."""
        old = define(self.handler)
        new = define(later.handler)
        is_in_notebook = new.name.startswith("__main__.") and not new.directory
        is_edit = old.code != new.code and not new.name.endswith("<lambda>")
        is_version = old == new or is_edit or self.spec is not later.spec
        if not (is_in_notebook or (is_version and (old.name, old.directory) == (new.name, new.directory))):
            raise failing_job(
                f"queue {queue!r} already has the handler {old.name}, whose jobs {new.name} would take. Give each "
                "handler its own queue name."
            )
