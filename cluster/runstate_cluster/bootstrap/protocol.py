"""The bootstrap protocol on the peer port: query a node's status, and deliver the genesis entry.

Nodes and `runstate bootstrap` send these requests without a peer handshake. A node that has a WAL also responds to the
status query. This lets an interrupted bootstrap resume, and lets a new or emptied node find its cluster.
"""

import ssl
from collections.abc import Callable, Collection

import msgspec

from runstate_cluster.bootstrap.callers import Caller, Calls
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.storage.data_directory import DataDirectory, DataDirectoryError, read_genesis
from runstate_cluster.transport.handshake import PROTOCOL, refusal_frame
from runstate_cluster.transport.requests import RequestRefused, request
from runstate_cluster.wal.log import WalError
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, LOWEST_SERVED_LEVEL

WRITTEN = ["written"]
_QUERY = "bootstrap?"
_STATUS = "bootstrap"
_GENESIS = "genesis"


class BootstrapStatus(msgspec.Struct, frozen=True, array_like=True):
    """A node's identity. `cluster_id`, `genesis` (the encoded entry 1) and `members` are None until it has a WAL.

    `calls` is None once it has one. `feature_level` is the highest level at which a new cluster may begin.
    """

    protocol: int
    node_id: str
    incarnation: int
    cluster_id: str | None
    genesis: bytes | None
    members: MemberList | None = None
    calls: Calls | None = None
    feature_level: int = LOWEST_SERVED_LEVEL


class BootstrapResponder:
    """Handles bootstrap requests.

    Args:
        members: The IDs in `peers`.
        genesis: The node's entry 1, if it has one.
        member_list: Returns the current members, if the node knows them.
        calls: Returns what a node without a WAL has heard on its peer port.
        feature_level: The level that the node reports.
    """

    def __init__(
        self,
        directory: DataDirectory,
        members: Collection[str],
        genesis: bytes | None = None,
        member_list: Callable[[], MemberList | None] = lambda: None,
        calls: Callable[[], Calls | None] = lambda: None,
        feature_level: int = FEATURE_LEVEL,
    ) -> None:
        self._feature_level = feature_level
        self._calls = calls
        self._member_list = member_list
        self._directory = directory
        self._members = frozenset(members)
        self._genesis = genesis

    def __call__(self, frame: object) -> list[object] | None:
        """Return the response to a frame, or None if it is not a bootstrap request."""
        if frame == [_QUERY]:
            status = BootstrapStatus(
                PROTOCOL,
                self._directory.node_id,
                self._directory.incarnation,
                self._directory.cluster_id,
                self._genesis,
                self._member_list(),
                self._calls(),
                self._feature_level,
            )
            return [_STATUS, *msgspec.structs.astuple(status)]
        if isinstance(frame, list) and len(frame) == 2 and frame[0] == _GENESIS and isinstance(frame[1], bytes):
            refusal = self._write(frame[1])
            return [*WRITTEN] if refusal is None else refusal_frame(refusal)
        return None

    def _write(self, entry: bytes) -> str | None:
        """Durably create the WAL with this genesis entry. Returns the reason for a rejection, or None."""
        if entry == self._genesis:
            return None
        try:
            genesis, calls = read_genesis(entry), self._calls()
            # During a bootstrap, the members that already have this entry call too.
            if calls is not None and calls.caller is not None and calls.caller.cluster_id != genesis.cluster_id:
                return second_cluster_message(self._directory.node_id, calls.caller)
            members = genesis.members.keys()
            if members != self._members:
                return (
                    f"the genesis entry lists {', '.join(sorted(members))}, but {self._directory.node_id} was "
                    f"configured with {', '.join(sorted(self._members))}"
                )
            self._directory.write_genesis(entry)
        except (ValueError, DataDirectoryError, WalError) as error:
            return str(error)
        self._genesis = entry
        return None


def second_cluster_message(node_id: str, caller: Caller) -> str:
    """Return why a node that a running cluster has called cannot be bootstrapped."""
    return (
        f"{caller.describe(node_id)}, so a bootstrap would create a second cluster. A member that has lost its disk "
        f"rejoins without one. To create a new cluster, stop the old one and restart {node_id}"
    )


async def query_status(
    node_id: str, address: str, context: ssl.SSLContext | None, timeout_seconds: float
) -> BootstrapStatus:
    """Query the node that is expected at "host:port". Raises RequestError."""
    response = await request(node_id, address, context, [_QUERY], timeout_seconds)
    if not isinstance(response, list) or response[:1] != [_STATUS] or response[1:2] != [PROTOCOL]:
        raise RequestRefused("unexpected response; it is not a node of a compatible release")
    try:
        status = msgspec.convert(response[1:], BootstrapStatus, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise RequestRefused(f"malformed response: {error}") from None
    if status.genesis is not None:
        try:
            read_genesis(status.genesis)
        except ValueError as error:
            raise RequestRefused(f"its first log entry is invalid: {error}") from None
    if status.node_id != node_id:
        raise RequestRefused(f"{status.node_id} is running at that address: check the IDs and addresses in `peers`")
    return status


async def deliver_genesis(
    node_id: str, address: str, context: ssl.SSLContext | None, entry: bytes, timeout_seconds: float
) -> None:
    """Send the genesis entry and wait until it is durable on the node. Idempotent. Raises RequestError."""
    response = await request(node_id, address, context, [_GENESIS, entry], timeout_seconds)
    if response != WRITTEN:
        raise RequestRefused("unexpected response; it is not a node of a compatible release")
