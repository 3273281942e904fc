"""The feature level: what the whole cluster does, however new the build of a single node is.

Builds of two releases apply the same log and must come to the same state. So a build answers as the one before it did
until an operator has raised the replicated level, which is refused while a member runs a build that does not know it.
What is new names its level: an operation with `since`, a field of a request with `later_fields`, anything else asks
`View.feature_level`. The level never falls: from then on older builds cannot go on with this log, and say so.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from runstate_statemachine.core.cluster_record import CLUSTER, level_of
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import OPERATIONS, Access, Operation, operation
from runstate_statemachine.schema import log_entry
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import FormatError
from runstate_statemachine.schema.types import COUNT_MAX, Request, Response
from runstate_statemachine.store.tables import Store

_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_LATER = (
    "came with a later release. The operator has it used (`runstate cluster feature-level`) once all nodes run that"
)


def require_operation(name: str, store: Store, request: Request | None = None) -> Operation:
    """The operation, if the cluster has it. Raises NOT_FOUND for a later one, as a build does that never heard of it.

    request: to be looked at by `require_fields`, if given.
    """
    declared = OPERATIONS.get(name)
    if declared is None or (declared.since > 1 and declared.since > level_of(store)):
        raise ApiError(NOT_FOUND, f"{name} {_LATER}")
    if request is not None:
        require_fields(declared, request, store)
    return declared


def require_fields(declared: Operation, given: bytes | Request, store: Store) -> None:
    """Raises VALIDATION_FAILED for a later field that is given, as a build does that never heard of it.

    given: the arguments, as the log has them or as they were read.
    """
    later = [name for name, since in declared.later_fields.items() if since > level_of(store)]
    if later:
        # Payloads stay undecoded: they may hold numbers that no Python value can.
        sent = _split(given if isinstance(given, bytes) else msgspec.json.encode(given))
        on_wire = dict(zip(declared.request.__struct_fields__, declared.request.__struct_encode_fields__, strict=True))
        for name in later:
            first, *inner = name.split(".")
            if on_wire[first] in sent and (not inner or _has(msgspec.json.decode(sent[on_wire[first]]), inner)):
                raise ApiError(VALIDATION_FAILED, f"{'.'.join([on_wire[first], *inner])} {_LATER}")


def _has(value: object, path: list[str]) -> bool:
    """Return whether a JSON value has a field at the path, in any item of the lists on the way."""
    if not path:
        return True
    if isinstance(value, list):
        return any(_has(item, path) for item in value)
    return isinstance(value, dict) and path[0] in value and _has(value[path[0]], path[1:])


Level: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]


class RaiseLevel(Request, frozen=True):
    """spoken: the highest level of each connected member's build, filled in by the node that takes the request."""

    feature_level: Level
    spoken: dict[str, Level] = msgspec.field(default_factory=dict)


class Raised(Response, frozen=True):
    feature_level: int


@operation(
    "cluster.raise-feature-level",
    "POST /cluster/feature-level",
    access=Access.OPERATOR,
    repeatable=True,
    urgent=True,
    errors=(CONFLICT,),
    front_fields=("spoken",),
)
def raise_feature_level(context: Context, request: RaiseLevel) -> Raised:
    """Let the cluster use what came with a newer release, once all nodes run it.

    There is no way back: after it, older releases cannot run any of the nodes. Refused while a member is not connected
    or runs a release that does not know the level. The level that the cluster has is no change.
    """
    rows = context.rows(CLUSTER)
    old, level = rows["cluster"], request.feature_level
    if level < old.feature_level:
        raise ApiError(CONFLICT, f"featureLevel: the cluster is at {old.feature_level}, and never goes back")
    if level > old.feature_level:
        members = sorted([*old.members, *old.awaited])
        if missing := [name for name in members if name not in request.spoken]:
            names = ", ".join(missing)
            raise ApiError(CONFLICT, f"{names} is not connected, so nobody knows its release: start it first")
        if older := [f"{name} up to {request.spoken[name]}" for name in members if request.spoken[name] < level]:
            raise ApiError(CONFLICT, f"not all releases know feature level {level}: {', '.join(older)}")
        if level > log_entry.FEATURE_LEVEL:  # this node was given an older build since
            raise FormatError(
                f"the cluster has feature level {level} from here on, this build knows {log_entry.FEATURE_LEVEL} at most: "
                "start a newer build"
            )
        rows.put(msgspec.structs.replace(old, feature_level=level))
    return Raised(level)
