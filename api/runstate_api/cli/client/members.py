"""Read the member list through the operator API, and wait for a membership change to complete."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeAlias

import msgspec

from runstate_api.cli.client.http import ClusterUnavailableError, operator_call
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError

POLL_INTERVAL_SECONDS = 0.2

View: TypeAlias = dict[str, Any]  # the response of GET /admin/v1/cluster
Member: TypeAlias = dict[str, Any]  # one of its `members`


def wait_until_voter(connection: Connection, node_id: str, seconds: float) -> None:
    """Wait until a learner is a voter. Raises CommandError if it is not one in time."""
    if not _wait(connection, node_id, seconds, _is_voter):
        member = _find(fetch_view(connection), node_id)
        if member is None:
            raise CommandError(f"{node_id} was removed before it became a voter")
        lag = "" if member["lag"] is None else f" ({member['lag']} entries behind)"
        progress = f"it is connected{lag}" if member["connected"] else "it is not connected"
        address = member.get("peerAddress") or "its address"
        raise CommandError(
            f"{node_id} is still a learner: {progress}. It becomes a voter automatically when it has caught up and the "
            f"leader can reach it at {address}; check its log and the leader's"
        )


def wait_until_gone(connection: Connection, node_id: str, seconds: float) -> None:
    """Wait until a removed member has left the member list. Raises CommandError if it has not in time."""
    if not _wait(connection, node_id, seconds, _has_left):
        raise CommandError(
            f"{node_id} no longer votes, but could not be seen to leave the member list. It leaves automatically when "
            "the remaining voters have a leader; check them with `runstate member list`"
        )


def _has_left(view: View, node_id: str) -> bool:
    if view["node"] == node_id:  # the others disconnect it, so it may never apply the last entry about itself
        return not any(member["connected"] for member in view["members"] if member["id"] != node_id)
    return view["leader"] is not None and _find(view, node_id) is None


def _is_voter(view: View, node_id: str) -> bool:
    member = _find(view, node_id)
    return member is not None and bool(member["counts"])


def _wait(connection: Connection, node_id: str, seconds: float, is_done: Callable[[View, str], bool]) -> bool:
    """Poll all endpoints until the view of one satisfies `is_done`. Returns False on timeout."""
    deadline = time.monotonic() + seconds
    while True:
        for endpoint in connection.endpoints:
            with suppress(ClusterUnavailableError):
                if is_done(fetch_view(msgspec.structs.replace(connection, endpoints=(endpoint,))), node_id):
                    return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_INTERVAL_SECONDS)


def fetch_view(connection: Connection) -> View:
    """Return the view of the first node that responds."""
    return operator_call(connection, "GET", "/admin/v1/cluster")


def _find(view: View, node_id: str) -> Member | None:
    return next((member for member in view["members"] if member["id"] == node_id), None)
