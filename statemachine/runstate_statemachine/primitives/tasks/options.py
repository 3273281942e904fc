"""The options that a producer gives a task, and that stay with it through a retry and an export.

Each has the same name in requests and in the `Message` record. To add one, declare those fields and list it in
`LEVELS`. Submissions, schedules, retries, exports and imports then carry it.
"""

from typing import Annotated, Any, TypeAlias

from msgspec import UNSET, Meta

from runstate_statemachine.primitives.queues.state import PerPartition
from runstate_statemachine.primitives.tasks.labels import Label
from runstate_statemachine.schema.types import Name, Request

_TRACEPARENT = r"\A(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}\Z"
Traceparent: TypeAlias = Annotated[str, Meta(min_length=55, max_length=55, pattern=_TRACEPARENT)]
Tracestate: TypeAlias = Annotated[str, Meta(max_length=512, pattern=r"\A[\t -~]*\Z")]

# The feature level that introduced each option.
LEVELS = {
    "label": 2,
    "ttl_ms": 3,
    "use_run": 3,
    "partition": 3,
    "per_partition": 3,
    "traceparent": 4,
    "tracestate": 4,
    "unstreamed": 8,
    "input_hash": 9,
}


class TaskOptions(Request, frozen=True, kw_only=True):
    """The options that every source of tasks accepts. Groups take no TTL per task, and schedules no trace context.

    Schedules store these fields as JSON, so their order is frozen.
    """

    label: Label | None = None
    use_run: bool = False
    partition: Name | None = None
    per_partition: PerPartition | None = None


def given(source: object) -> dict[str, Any]:
    """Return the options that are set in a request or a task, by attribute name."""
    return {
        name: value
        for name in LEVELS
        if (value := getattr(source, name, None)) is not None and value is not UNSET and value is not False
    }
