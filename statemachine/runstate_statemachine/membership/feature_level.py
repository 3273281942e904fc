"""The feature level: a replicated version number that controls which behaviour all nodes use.

During a rolling upgrade, two releases apply the same log and must reach the same state. A new build therefore behaves
like its predecessor until the leader raises the level, which requires every member to support it. The level never
decreases, and older builds refuse to continue once it is raised. The rules below `LOWEST_SERVED_LEVEL` only replay the
logs of older releases.

A new operation declares its level with `since`, and a new request field with `later_fields`. Other changes check
`View.feature_level`.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.cluster_record import CLUSTER, level_of
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import OPERATIONS, Access, Operation, operation
from runstate_statemachine.schema import log_entry
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import COUNT_MAX, Request, Response
from runstate_statemachine.store.tables import Store

_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_split_nested = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw] | str | None).decode
_LATER = "requires a higher feature level; upgrade all nodes, and remove their `max_feature_level`"


def require_operation(name: str, store: Store, request: Request | None = None) -> Operation:
    """Return an operation's declaration, and check the fields of `request` if given.

    Raises NOT_FOUND for an operation of a later feature level, as an older build would.
    """
    declared = OPERATIONS.get(name)
    if declared is None or (declared.since > 1 and declared.since > level_of(store)):
        raise ApiError(NOT_FOUND, f"{name} {_LATER}")
    if request is not None:
        require_fields(declared, request, store)
    return declared


def require_supported(level: int, how: str) -> None:
    """Stop the node if the log takes the cluster to a level that this build does not support."""
    if level > log_entry.FEATURE_LEVEL:
        raise log_entry.FormatError(
            f"the cluster was {how} feature level {level}, but this build supports at most "
            f"{log_entry.FEATURE_LEVEL}: start a newer build"
        )


def require_fields(declared: Operation, given: bytes | Request, store: Store) -> None:
    """Raise VALIDATION_FAILED if the request has a field of a later feature level, as an older build would.

    `given` is the request, either as JSON from the log or decoded.
    """
    level = level_of(store)
    if declared.later_fields and level < max(declared.later_fields.values()):
        later = [name for name, since in declared.later_fields.items() if since > level]
        # Leave payloads undecoded, because they can contain numbers that Python cannot represent.
        sent = _split(given if isinstance(given, bytes) else msgspec.json.encode(given))
        on_wire = dict(zip(declared.request.__struct_fields__, declared.request.__struct_encode_fields__, strict=True))
        for name in later:
            first, *inner = name.split(".")
            if on_wire[first] in sent and _has(sent[on_wire[first]], inner):
                raise ApiError(VALIDATION_FAILED, f"{'.'.join([on_wire[first], *inner])} {_LATER}")


def _has(value: msgspec.Raw, path: list[str]) -> bool:
    """Return whether a JSON value has a field at the path, in any item of the lists on the way.

    A path that ends in a number asks for the item of a list at that index. One that ends at a string names its value.
    """
    if not path:
        return True
    parts = _split_nested(value)
    if isinstance(parts, str):
        return path == [parts]
    if isinstance(parts, list):
        return len(parts) > int(path[0]) if path[0].isdigit() else any(_has(item, path) for item in parts)
    return parts is not None and path[0] in parts and _has(parts[path[0]], path[1:])


Level: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]


class RaiseLevel(Request, frozen=True):
    """`featureLevel` is the level to raise the cluster to."""

    feature_level: Level
    spoken: dict[str, Level] = msgspec.field(default_factory=dict)  # each member's highest level; set by the node


class Raised(Response, frozen=True):
    feature_level: int


@operation(
    "cluster.raise-feature-level",
    "POST /cluster/feature-level",
    access=Access.OPERATOR,
    idempotent=True,
    urgent=True,
    errors=(CONFLICT,),
    server_fields=("spoken",),
)
def raise_feature_level(context: Context, request: RaiseLevel) -> Raised:
    """Raise the feature level, or learn what holds it back. The leader does this itself once all members allow it.

    This cannot be undone: older releases can no longer run any node. Fails with CONFLICT if a member is disconnected,
    or if its release or its `max_feature_level` does not allow the level. Requesting the current level has no effect.
    """
    rows = context.rows(CLUSTER)
    old, level = rows["cluster"], request.feature_level
    if level < old.feature_level:
        raise ApiError(CONFLICT, f"featureLevel: the cluster is at level {old.feature_level}, which cannot be lowered")
    if level > old.feature_level:
        members = sorted([*old.members, *old.awaited])
        if missing := [name for name in members if name not in request.spoken]:
            names = ", ".join(missing)
            raise ApiError(CONFLICT, f"failed to check the release of {names}: not connected; start all nodes first")
        if older := [f"{name} up to {request.spoken[name]}" for name in members if request.spoken[name] < level]:
            raise ApiError(
                CONFLICT,
                f"not all nodes support feature level {level}: {', '.join(older)}; upgrade them, and remove their "
                "`max_feature_level`",
            )
        require_supported(level, "raised to")  # this node may have been downgraded after the entry was proposed
        rows.put(msgspec.structs.replace(old, feature_level=level))
        cleanup_hooks.enter_level(context, old.feature_level)
    return Raised(level)
