"""The earlier settings of quotas, pools, budgets and queues.

Programs declare a resource's settings at every start. After an update, a declaration with `acceptEarlier` may still
give a replaced value, so that deployed code keeps running. A value that the resource never had remains a conflict.

Each setting keeps its original value, which code is most likely to declare, and the most recently replaced ones. The
history has its own table because the resource's record is rewritten on every use.
"""

from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.errors import CONFLICT, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table

VALUES_MAX = 32  # per setting, including the original value
LATER_FIELDS = {"accept_earlier": 2}  # applies to every operation that declares a resource


class History(Record, frozen=True):
    """The distinct replaced values of one setting of a resource, oldest first. Each is the JSON body of a PATCH."""

    resource_id: str
    setting: str
    space: str
    values: tuple[bytes, ...]


def remember(context: Context, resource_id: str, setting: str, value: dict[str, Any]) -> None:
    """Record a value that an update replaces, as the request fields that would restore it.

    Fields that only make sense together, such as a quota's limit and window, form one setting.
    """
    if context.feature_level < 2:
        return
    rows, encoded = context.rows(SETTINGS_HISTORIES), msgspec.json.encode(value, order="sorted")
    found = rows.get((resource_id, setting))
    original, *later = (encoded,) if found is None else found.values
    if encoded != original:
        later = [*(one for one in later if one != encoded), encoded][1 - VALUES_MAX :]
    rows.put(History(resource_id, setting, context.space, (original, *later)))


def earlier_values(view: View, resource_id: str, setting: str) -> list[dict[str, Any]]:
    """Return the remembered values of a setting."""
    found = view.rows(SETTINGS_HISTORIES).get((resource_id, setting))
    return [] if found is None else [msgspec.json.decode(value) for value in found.values]


def had(view: View, resource_id: str, setting: str, wanted: dict[str, Any]) -> bool:
    """Return whether one remembered value has all the wanted fields."""
    return any(wanted.items() <= value.items() for value in earlier_values(view, resource_id, setting))


def changes(view: View, resource_id: str) -> list[dict[str, Any]]:
    """Return the bodies of the PATCH requests that recreate a resource's history, for an export."""
    found = view.rows(SETTINGS_HISTORIES).ordered(OF_RESOURCE, resource_id)
    return [msgspec.json.decode(value) for history in found for value in history.values]


def conflict(message: str, differs: list[str], *, earlier: bool) -> ApiError:
    """Return the error for a request whose settings differ. `earlier` is whether the resource once had them."""
    details: dict[str, Any] = {"differs": differs, "earlier": True} if earlier else {"differs": differs}
    return ApiError(CONFLICT, message, **details)


def delete(context: Context, resource_id: str) -> None:
    """Delete the history of a resource."""
    rows = context.rows(SETTINGS_HISTORIES)
    for found in list(rows.ordered(OF_RESOURCE, resource_id)):
        rows.delete((resource_id, found.setting))


OF_RESOURCE: Ordered[History] = Ordered(group=lambda h: h.resource_id, order=lambda h: h.setting)
IN_SPACE: Ordered[History] = Ordered(group=lambda h: h.space, order=lambda h: (h.resource_id, h.setting))

SETTINGS_HISTORIES = Table(
    "settings_histories",
    History,
    key=lambda h: (h.resource_id, h.setting),
    space=lambda h: h.space,
    weight=lambda h: 384 + sum(48 + len(value) for value in h.values),
    watchable=False,
    indexes=(OF_RESOURCE, IN_SPACE),
)

cleanup_hooks.register_space("settings_histories", remove=cleanup_hooks.delete_step(SETTINGS_HISTORIES, IN_SPACE))
