"""The partition settings of a queue. They travel with each job, so the cluster's queue does not store them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any
from uuid import UUID

from runstate._operations.lookup import Key
from runstate._transport.retrying import drop_none
from runstate.errors import ConfigError
from runstate.keys import NAME_CHARACTERS
from runstate.units import check_count

PER_PARTITION_MAX = 1_000_000


@dataclass(frozen=True)
class Partitioning:
    """The validated `partition=` and `per_partition=` arguments of `queue`."""

    function: Callable[[Any], Key]
    limit: int | None

    @classmethod
    def from_arguments(cls, function: Callable[[Any], Key] | None, limit: int | None) -> Partitioning | None:
        """Validate the arguments, and return None for a queue without partitions. Raises ConfigError."""
        if function is None:
            if limit is not None:
                raise ConfigError("per_partition: needs partition=, a function that returns the partition of an input")
            return None
        if not callable(function):
            raise ConfigError(f"partition: must be a function of the job's input, not {function!r:.80}")
        return cls(function, None if limit is None else check_count(limit, "per_partition", 1, PER_PARTITION_MAX))

    def name_of(self, input: Any) -> str:
        """Return the partition of an input. Raises ConfigError."""
        name = self.function(input)
        name = name.value if isinstance(name, Enum) else name
        if isinstance(name, (int, UUID)) and not isinstance(name, bool):
            name = str(name)
        if not isinstance(name, str) or not 1 <= len(name) <= NAME_CHARACTERS:
            raise ConfigError(
                f"partition: must return an integer, a UUID or a string of 1 to {NAME_CHARACTERS} characters, "
                f"not {name!r:.80}"
            )
        return name

    def fields(self, name: str) -> dict[str, Any]:
        """Return the request fields of a job in this partition."""
        return drop_none(partition=name, perPartition=self.limit)

    def missing_from(self, job: Mapping[str, Any]) -> str | None:
        """Return the first of these options that the producer of an admitted job did not declare, or None."""
        if "partition" not in job:
            return "partition="
        return "per_partition=" if self.limit is not None and "perPartition" not in job else None
