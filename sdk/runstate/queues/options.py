"""The options of a queue that travel with each job.

A worker also stores them with the queue. The cluster then completes or refuses the jobs of a producer without the
handler.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any
from uuid import UUID

from runstate._core.identity.keys import NAME_CHARACTERS, work_key
from runstate._core.resources.lookup import Key
from runstate._core.transport.encoding import drop_none
from runstate._core.values import payloads
from runstate.config.units import check_count
from runstate.errors import ConfigError

LABEL_CHARACTERS = 120
PER_PARTITION_MAX = 1_000_000

Job = Mapping[str, Any]  # as the cluster admits it


@dataclass(frozen=True)
class JobOptions:
    """The options in one definition of a queue. `ttl` is in milliseconds."""

    key: Callable[[Any], str] | None
    label: Callable[[Any], str] | None
    ttl: int | None
    partition: Callable[[Any], Key] | None
    per_partition: int | None

    def __post_init__(self) -> None:
        if self.partition is not None and not callable(self.partition):
            raise ConfigError(f"partition: must be a function of the job's input, not {self.partition!r:.80}")
        if self.per_partition is not None:
            if self.partition is None:
                raise ConfigError("per_partition: needs partition=, a function that returns the partition of an input")
            check_count(self.per_partition, "per_partition", 1, PER_PARTITION_MAX)

    def keyed_by(self, *, is_agent: bool) -> str:
        """Return where the key of a job comes from, unless its `send` names it."""
        if self.key is not None:
            return "CALLER"
        return "SEND" if is_agent and self.ttl is None else "INPUT"

    def to_wire(self, *, is_agent: bool) -> dict[str, Any]:
        """Return the body of the request that stores them."""
        return drop_none(
            keyedBy=self.keyed_by(is_agent=is_agent),
            partitioned=self.partition is not None,
            ttlMs=self.ttl,
            perPartition=self.per_partition,
        )

    def key_of(self, queue_name: str, input: Any, data: Any) -> str:
        """Return the key of an input, whose JSON form is `data`. Raises ConfigError."""
        return work_key(queue_name, [data if self.key is None else input], self.key)

    def fields_of(self, input: Any, data: Any, packed: Any) -> dict[str, Any]:
        """Return the request fields that depend on a job's input, apart from its key. Raises ConfigError."""
        fields = drop_none(label=self._label_of(input, data, packed))
        return fields if self.partition is None else fields | self.partition_fields(self.partition(input))

    def _label_of(self, input: Any, data: Any, packed: Any) -> str | None:
        """Return None if the cluster can derive the label from the input that it receives."""
        if self.label is not None:
            label = self.label(input)
            if not isinstance(label, str) or not label:
                raise ConfigError(f"label: must return a non-empty string, not {label!r:.80}")
        elif payloads.is_reference(packed):
            label = json.dumps(data)
        else:
            return None
        return label if len(label) <= LABEL_CHARACTERS else f"{label[: LABEL_CHARACTERS - 3]}..."

    def partition_fields(self, name: object) -> dict[str, Any]:
        """Return the request fields of a job in this partition. Raises ConfigError."""
        name = name.value if isinstance(name, Enum) else name
        if isinstance(name, (int, UUID)) and not isinstance(name, bool):
            name = str(name)
        if not isinstance(name, str) or not 1 <= len(name) <= NAME_CHARACTERS:
            raise ConfigError(
                f"partition: must return an integer, a UUID or a string of 1 to {NAME_CHARACTERS} characters, "
                f"not {name!r:.80}"
            )
        return drop_none(partition=name, perPartition=self.per_partition)

    def name_in_log(self, job: Job) -> str:
        """Return a job's label, or its key if the label may be a preview of an input that `label` should hide."""
        may_be_preview = "label" in job.get("omitted", ()) or payloads.is_reference(job["payload"])
        return str(job["taskKey"] if self.label is not None and may_be_preview else job.get("label", job["taskKey"]))
