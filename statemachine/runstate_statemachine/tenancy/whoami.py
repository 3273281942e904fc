"""The query that describes the caller's API key."""

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import ANY, Access, query
from runstate_statemachine.schema.types import Request, Response, time_text
from runstate_statemachine.tenancy.api_keys import BY_HASH, KEYS
from runstate_statemachine.tenancy.spaces import SPACES


class WhoAmI(Request, frozen=True):
    pass


class Identity(Response, frozen=True):
    space_id: str
    space_name: str
    key_id: str
    name: str | None
    permissions: list[str]
    expires_at: str | UnsetType = UNSET


@query("whoami", "GET /whoami", access=Access.KEY, permissions=ANY)
def whoami(view: View, request: WhoAmI) -> Identity:
    """Get the space, name and permissions of the calling API key. This also works while the space is suspended."""
    key = view.rows(KEYS).find(BY_HASH, view.actor)
    assert key is not None  # the caller was authenticated with this key
    return Identity(
        space_id=key.space,
        space_name=view.rows(SPACES)[key.space].name,
        key_id=key.id,
        name=key.name,
        permissions=list(key.permissions),
        expires_at=UNSET if key.expires_at_ms is None else time_text(key.expires_at_ms),
    )
