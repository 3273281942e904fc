"""Decide whether `runstate restore` may create a cluster.

An empty data directory is not enough. A member that has lost its disk is empty too, and a restore there would create a
second cluster that serves old data. The command therefore queries `peers`, and listens for calls from other members.

`--if-empty` runs before every start of every node, so every node must report that it is empty, as in a bootstrap. Only
the first node restores, and the others start at once and can be queried. Without the flag, they may be stopped.
"""

import asyncio
import logging
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop

from runstate_api.cli.core.errors import CommandError
from runstate_cluster.bootstrap.callers import CallerWatch, describe_noise
from runstate_cluster.bootstrap.protocol import BootstrapStatus, query_status
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.storage.data_directory import DataDirectoryError, cluster_of, open_data_directory
from runstate_cluster.tls.contexts import CertificateError
from runstate_cluster.tls.reloader import PeerCertificates, certificates_of
from runstate_cluster.transport.address_policy import TransportError
from runstate_cluster.transport.requests import ConnectionRejected, RequestError, RequestRefused

REQUEST_SECONDS = 2.0
RETRY_SECONDS = 0.25

log = logging.getLogger("cluster.restoration")


def reason_to_skip(file: str, config: NodeConfig, wait_seconds: float, quiet_seconds: float) -> str:
    """Return why this node must not restore, or "" once the backup exists and all nodes are known to be empty.

    Raises CommandError if that is still undecided after `wait_seconds` and the quiet period.
    """
    if config.id != (first := min(config.peers)):
        return f"only {first} restores, and {config.id} joins its cluster"
    try:
        if (cluster_id := _own_cluster(config)) is not None:
            return f"{config.data} already holds {config.id} of cluster {cluster_id}"
        return uvloop.run(_find_cluster(config, quiet_seconds, wait_seconds, file))
    except (CertificateError, DataDirectoryError) as error:
        raise CommandError(f"failed to restore the backup: {error}") from None


def require_no_cluster(config: NodeConfig, quiet_seconds: float) -> None:
    """Raise CommandError if this node is empty, and a running cluster is detected within the quiet period."""
    try:
        # The restore itself reports a data directory that is not empty.
        found = "" if _own_cluster(config) else uvloop.run(_find_cluster(config, quiet_seconds, 0.0, None))
    except (CertificateError, DataDirectoryError) as error:
        raise CommandError(f"failed to restore the backup: {error}") from None
    if found:
        raise CommandError(
            f"failed to restore the backup: {found}, so a restore would create a second cluster. To rejoin that "
            f"cluster, start {config.id} with its empty data directory. To replace it, stop all its nodes first"
        )


def _own_cluster(config: NodeConfig) -> str | None:
    if (cluster_id := cluster_of(config.data)) is not None:
        return cluster_id
    # After a completed restore, only the WAL may name the cluster. Opening the directory reads it.
    directory = open_data_directory(config.data, config.id)
    try:
        return directory.cluster_id
    finally:
        directory.close()


async def _find_cluster(config: NodeConfig, quiet_seconds: float, wait_seconds: float, awaited_file: str | None) -> str:
    """Return the evidence of a running cluster, or "" after a quiet period without any.

    With `awaited_file`, also wait up to `wait_seconds` until that file exists and all other nodes are running.
    """
    certificates = certificates_of(config)
    context = None if certificates is None else certificates.client
    others = sorted(config.peers.keys() - {config.id})
    loop, reported = asyncio.get_running_loop(), ""
    async with _watching(config, certificates, listen=quiet_seconds > 0, must_listen=awaited_file is not None) as watch:
        deadline = loop.time() + wait_seconds
        while True:
            missing = [] if awaited_file is None or os.path.exists(awaited_file) else [f"the file {awaited_file}"]
            answers = await asyncio.gather(*(_status_at(name, config.peers[name], context) for name in others))
            calls = {config.id: watch.calls()}
            for name, answer in zip(others, answers, strict=True):
                if isinstance(answer, BootstrapStatus):
                    if answer.cluster_id is not None:
                        return f"{name} already belongs to cluster {answer.cluster_id}"
                    if answer.calls is not None:
                        calls[name] = answer.calls
                elif isinstance(answer, RequestRefused):
                    raise CommandError(f"failed to check that {name} at {config.peers[name]} is empty: {answer}")
                elif awaited_file is not None or isinstance(answer, ConnectionRejected):
                    missing.append(f"{name} at {config.peers[name]} ({answer})")
            for name, heard in calls.items():
                if heard.caller is not None:
                    return heard.caller.describe(name)
            listening = [name for name, heard in calls.items() if heard.quiet_ms < quiet_seconds * 1000]
            if not missing and not listening:
                return ""
            awaited = ", ".join(missing)
            if missing and loop.time() >= deadline:
                raise CommandError(
                    f"failed to restore the backup: timed out waiting for {awaited}. Provide the file, start the other "
                    "nodes with empty data directories, and run the command again"
                    if awaited_file is not None
                    else f"failed to rule out a running cluster: failed to query {awaited}. Stop the old nodes first"
                )
            if listening and loop.time() >= deadline + quiet_seconds + 2 * REQUEST_SECONDS:
                raise CommandError(f"failed to rule out a running cluster: {describe_noise(listening[0])}")
            if missing and awaited != reported:
                log.info("waiting for %s", awaited)
                reported = awaited
            watch.close_old(loop.time())
            await asyncio.sleep(RETRY_SECONDS)


@asynccontextmanager
async def _watching(
    config: NodeConfig, certificates: PeerCertificates | None, *, listen: bool, must_listen: bool
) -> AsyncIterator[CallerWatch]:
    """Record the calls to this node's peer port. There are none without `listen`, or if the port cannot be opened."""
    watch, listener = CallerWatch(config), None
    try:
        listener = await watch.listen(certificates) if listen else None
    except TransportError as error:
        if must_listen:
            raise CommandError(
                f"failed to rule out a running cluster: {error}. Stop the node and run the command at its address. If "
                "all nodes of the old cluster are stopped, you can pass --quiet-period 0 instead"
            ) from None
        # An operator may prepare the data directory on another machine.
        log.warning("%s, so a running cluster that is missing from `peers` goes undetected", error)
    try:
        yield watch
    finally:
        if listener is not None:
            listener.close()
        watch.close()


async def _status_at(name: str, address: str, context: ssl.SSLContext | None) -> BootstrapStatus | RequestError:
    try:
        return await query_status(name, address, context, REQUEST_SECONDS)
    except RequestError as error:
        return error
