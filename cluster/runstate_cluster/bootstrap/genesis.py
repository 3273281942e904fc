"""Bootstrap a new cluster by writing the same genesis entry as entry 1 of every member's log.

`bootstrap` is the operator's side, and `await_genesis` the side of a node without a WAL. The genesis entry lists the
voters with the incarnations of their data directories.

The entry is delivered to one member at a time, in ID order. Of two concurrent bootstraps, one is therefore rejected by
the first member before it reaches any other. An interrupted bootstrap is resumed by the next one, with the same entry.
An existing WAL is never replaced.
"""

import asyncio
import logging
import secrets
import shlex
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress

from runstate_cluster.bootstrap.callers import QUIET_SECONDS, CallerWatch, describe_noise
from runstate_cluster.bootstrap.protocol import (
    WRITTEN,
    BootstrapResponder,
    BootstrapStatus,
    deliver_genesis,
    query_status,
    second_cluster_message,
)
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.runtime.log_throttle import ConnectionWarnings
from runstate_cluster.storage.data_directory import DataDirectory, DataDirectoryError, read_genesis
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.address_policy import TransportError, peer_address
from runstate_cluster.transport.connection import Connection
from runstate_cluster.transport.framing import encode_frame
from runstate_cluster.transport.handshake import HandshakeError
from runstate_cluster.transport.listener import renew_certificates
from runstate_cluster.transport.member_exchange import read_members
from runstate_cluster.transport.requests import ConnectionRejected, RequestError, RequestRefused
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, genesis_entry

log = logging.getLogger("cluster.bootstrap")

BOOTSTRAP_SECONDS = 30.0
_REQUEST_SECONDS = 2.0
_RETRY_SECONDS = 0.1
_DISCOVERY_SECONDS = 1.0


class BootstrapError(Exception):
    """Bootstrap failed or did not reach every member. The message gives the cause and the remedy."""


async def bootstrap(
    peers: Mapping[str, str],
    *,
    context: ssl.SSLContext | None = None,
    timeout_seconds: float = BOOTSTRAP_SECONDS,
    quiet_seconds: float = QUIET_SECONDS,
) -> str:
    """Create a cluster from running nodes and return its ID. If they already form a cluster, return that ID.

    Args:
        peers: The "host:port" of every member, by node ID.
        context: The client TLS context, or None without TLS.
        timeout_seconds: Total time allowed for reaching the nodes.
        quiet_seconds: How long every node must have listened for a running cluster before a new one is created.

    Raises:
        BootstrapError: A node is unreachable, belongs to another cluster, was called by one, or has lost its disk.
    """
    deadline = asyncio.get_running_loop().time() + timeout_seconds
    statuses = await _query_all(peers, context, deadline)
    deadline = max(deadline, asyncio.get_running_loop().time() + _REQUEST_SECONDS) + quiet_seconds
    while name := _still_listening(statuses, quiet_seconds):
        if asyncio.get_running_loop().time() >= deadline:
            raise BootstrapError(f"failed to rule out a running cluster: {describe_noise(name)}")
        await asyncio.sleep(_RETRY_SECONDS)
        statuses = await _query_all(peers, context, deadline)
    cluster_id, genesis = _genesis_of(statuses)
    for name, status in statuses.items():
        if status.genesis is None and read_genesis(genesis).members.get(name) == status.incarnation:
            await _deliver(name, peers[name], context, genesis, deadline)
    return cluster_id


def _still_listening(statuses: Mapping[str, BootstrapStatus], quiet_seconds: float) -> str:
    """Return a node whose quiet period a new cluster must wait for, or "". Raises BootstrapError if one was called.

    All nodes are checked before any gets the genesis entry, because those that were not called could form a quorum.
    """
    if any(status.genesis is not None for status in statuses.values()):
        return ""
    awaited = ""
    for name, status in statuses.items():
        if status.calls is not None and status.calls.caller is not None:
            raise BootstrapError(second_cluster_message(name, status.calls.caller))
        if status.calls is None or status.calls.quiet_ms / 1000 < quiet_seconds:
            awaited = name
    return awaited


def _genesis_of(statuses: Mapping[str, BootstrapStatus]) -> tuple[str, bytes]:
    """Return the cluster ID and genesis entry that some nodes already have, or generate new ones.

    Raises BootstrapError if the nodes belong to different clusters, or a member has lost its disk.
    """
    initialized = {
        name: (status.cluster_id, status.genesis)
        for name, status in statuses.items()
        if status.genesis is not None and status.cluster_id is not None
    }
    listed = {name: status.incarnation for name, status in statuses.items()}
    if not initialized:
        if len(statuses) % 2 == 0:
            raise BootstrapError(
                f"`peers` must list 1, 3, 5 or 7 members for a new cluster, not {len(statuses)}: an even number adds "
                "no fault tolerance"
            )
        new_id = secrets.token_hex(16)
        level = min(FEATURE_LEVEL, *(status.feature_level for status in statuses.values()))
        return new_id, genesis_entry(new_id, listed, time.time_ns() // 1_000_000, secrets.token_bytes(16), level)
    if len(set(initialized.values())) > 1:
        clusters = ", ".join(f"{name} to {cluster_id}" for name, (cluster_id, _) in initialized.items())
        raise BootstrapError(f"these nodes belong to different clusters ({clusters}): check `peers` and `data` of each")
    cluster_id, genesis = next(iter(initialized.values()))
    members = read_genesis(genesis).members
    lists = [status.members for status in statuses.values() if status.members is not None]
    current = max(lists, key=lambda known: known.index, default=MemberList(0, dict.fromkeys(members, ""))).addresses
    initial = {name for name, address in current.items() if not address}  # `peers` need not list added members
    if not initial <= statuses.keys() <= current.keys():
        raise BootstrapError(
            f"the existing cluster {cluster_id} (on {', '.join(initialized)}) has members {', '.join(current)}, but "
            f"`peers` lists {', '.join(statuses)}: correct `peers`, or change the members with `runstate member`"
        )
    for name in sorted(initial - initialized.keys()):  # an added member joins by itself
        if cluster_id != read_genesis(genesis).cluster_id:
            raise BootstrapError(
                f"{name} is a member of cluster {cluster_id}, which was created by a recovery or restore and needs no "
                "bootstrap: start the node with an empty data directory and it joins automatically"
            )
        if members[name] != listed[name]:
            raise BootstrapError(
                f"{name} is a member of cluster {cluster_id}, but its WAL was lost or replaced: start the node, wait "
                f"until it has caught up, then run `runstate node admit {name}`"
            )
    return cluster_id, genesis


async def _query_all(
    peers: Mapping[str, str], context: ssl.SSLContext | None, deadline: float
) -> dict[str, BootstrapStatus]:
    responses = await asyncio.gather(*(_query(name, peers[name], context, deadline) for name in sorted(peers)))
    return {status.node_id: status for status in responses}


async def _query(name: str, address: str, context: ssl.SSLContext | None, deadline: float) -> BootstrapStatus:
    while True:
        try:
            return await query_status(name, address, context, _REQUEST_SECONDS)
        except RequestError as error:
            await _pause_or_raise(
                error, f"failed to query {name} at {address}: {error}. Start all nodes first.", deadline
            )


async def _deliver(name: str, address: str, context: ssl.SSLContext | None, genesis: bytes, deadline: float) -> None:
    while True:
        try:
            await deliver_genesis(name, address, context, genesis, _REQUEST_SECONDS)
            return
        except RequestError as error:
            message = (
                f"failed to deliver the genesis entry to {name} at {address}: {error}. Fix the cause and run "
                "`runstate bootstrap` again."
            )
            await _pause_or_raise(error, message, deadline)


async def _pause_or_raise(error: RequestError, message: str, deadline: float) -> None:
    if isinstance(error, RequestRefused) or asyncio.get_running_loop().time() >= deadline:
        raise BootstrapError(message) from None
    await asyncio.sleep(_RETRY_SECONDS)


# ---------------------------------------------------------------------- the node's side


async def await_genesis(
    config: NodeConfig,
    directory: DataDirectory,
    *,
    certificates: PeerCertificates | None = None,
) -> None:
    """Wait, without a timeout, for the genesis entry from `runstate bootstrap` or from another member.

    A node that was added or lost its disk finds its cluster this way, and joins as a learner. Raises TransportError if
    it cannot listen, or WalError if the WAL cannot be written.
    """
    server = _BootstrapServer(config, directory)
    listener = await server.listen(certificates)
    log.info(
        "%s has no WAL yet (incarnation %d); waiting to join a cluster, or for `runstate bootstrap`",
        config.id,
        directory.incarnation,
    )
    tasks = [
        asyncio.create_task(_discover_cluster(config, directory, server, certificates)),
        asyncio.create_task(server.written.wait(), name="genesis"),
    ]
    if certificates is not None:
        tasks.append(asyncio.create_task(renew_certificates(certificates, listener)))
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        listener.close()
        server.close()
    log.info("%s is a member of cluster %s", config.id, directory.cluster_id)


class _BootstrapServer(CallerWatch):
    """Serves the peer port of a node that has no WAL."""

    def __init__(self, config: NodeConfig, directory: DataDirectory) -> None:
        super().__init__(config)
        self._members = config.peers.keys()
        self._responder = BootstrapResponder(
            directory, self._members, calls=self.calls, feature_level=config.reported_feature_level
        )
        self.written = asyncio.Event()
        self.added: dict[str, str] = {}  # the addresses of members that have called, but are not in `peers`

    def on_request(self, connection: Connection, frame: object) -> None:
        if self.written.is_set():
            return
        if connection.certificate is not None and not connection.certificate.names & self._members:
            connection.close("its certificate does not name a member")
        elif (response := self._responder(frame)) is None:
            connection.close("received a frame that is not a bootstrap request")
        else:
            connection.send(encode_frame(response))
            if response == WRITTEN:
                self.written.set()

    def on_call(self, connection: Connection, frame: list[object]) -> None:
        """Also note the address of a member that `peers` lacks, so that this node can join its cluster."""
        super().on_call(connection, frame)
        config, certificate = self._config, connection.certificate
        with suppress(HandshakeError, TransportError):
            sender, members = read_members(frame, None, None if certificate is None else certificate.names)
            if sender in config.peers or config.id not in members.addresses:
                return
            address = members.addresses.get(sender, "")
            peer_address(
                address, sender, encrypted=certificate is not None, allow_plaintext=config.allow_plaintext_peers
            )
            self.added = {name: at for name, at in self.added.items() if name in members.addresses} | {sender: address}


async def _discover_cluster(
    config: NodeConfig, directory: DataDirectory, server: _BootstrapServer, certificates: PeerCertificates | None
) -> None:
    """Poll the other members until one lists this node as a member, then create the WAL from its genesis entry."""
    warnings = ConnectionWarnings(log)

    async def query(name: str, address: str) -> BootstrapStatus | None:
        try:
            return await query_status(
                name, address, None if certificates is None else certificates.client, _REQUEST_SECONDS
            )
        except RequestError as error:
            if isinstance(error, RequestRefused | ConnectionRejected):
                warnings.warn(name, f"failed to query {address}: {error}")
            return None

    while True:
        await asyncio.sleep(_DISCOVERY_SECONDS)
        server.close_old(asyncio.get_running_loop().time())
        peers = {name: at for name, at in {**config.peers, **server.added}.items() if name != config.id}
        statuses = await asyncio.gather(*(query(name, peers[name]) for name in sorted(peers)))
        found = [status for status in statuses if status is not None]
        # A partitioned member's list may be from before this node's ID was removed and added again.
        for status in sorted(found, key=lambda one: 0 if one.members is None else -one.members.index):
            if status.genesis is None or status.cluster_id is None or directory.has_wal:
                continue
            try:
                _adopt_genesis(config, directory, status.genesis, status.cluster_id, status.members)
            except (ValueError, DataDirectoryError) as error:
                warnings.warn(status.node_id, f"failed to join its cluster: {error}")
            else:
                server.written.set()
                return


def _adopt_genesis(
    config: NodeConfig, directory: DataDirectory, entry: bytes, cluster_id: str, members: MemberList | None
) -> None:
    genesis = read_genesis(entry)
    members = members or MemberList(0, dict.fromkeys(genesis.members, ""))
    if config.id not in members.addresses:
        raise ValueError(
            f"{config.id} is not among its members ({', '.join(members.addresses)}): run `runstate member add "
            f"{config.id} {shlex.quote(config.peers[config.id])}`"
        )
    if any(not address and name not in config.peers for name, address in members.addresses.items()):
        raise ValueError(f"it lists {', '.join(members.addresses)}, but `peers` lists {', '.join(config.peers)}")
    if cluster_id == genesis.cluster_id and genesis.members.get(config.id) == directory.incarnation:
        directory.write_genesis(entry)
        return
    if genesis.members.get(config.id) == directory.incarnation:
        raise ValueError(
            f"{directory.path} predates the recovery of cluster {cluster_id}: move it aside and start the node with "
            "an empty directory"
        )
    directory.join(entry, cluster_id, members.index)
    if members.addresses[config.id]:
        log.info("%s joined cluster %s as a learner; `runstate member list` shows its progress", config.id, cluster_id)
        return
    if cluster_id == genesis.cluster_id:
        promotion = f"until it is admitted with `runstate node admit {config.id}`"
    else:
        promotion = "until it has caught up with the recovered cluster"
    log.warning(
        "%s has lost its WAL and joined cluster %s as a learner; it cannot vote %s",
        config.id,
        cluster_id,
        promotion,
    )


__all__ = ["BootstrapError", "BootstrapResponder", "await_genesis", "bootstrap"]
