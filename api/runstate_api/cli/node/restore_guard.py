"""Decide whether `runstate restore --if-empty` may create a cluster.

The command runs before every start of every node, so an empty data directory is not enough. A member that has lost its
disk is empty too, and a restore there would create a second cluster that serves old data. As in a bootstrap, every node
must therefore report that it is empty. Only the first node restores, and the others start at once and can be queried.
"""

import asyncio
import logging
import os
import ssl

from runstate_api.cli.core.errors import CommandError
from runstate_cluster.bootstrap.protocol import query_status
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.storage.data_directory import DataDirectoryError, cluster_of, open_data_directory
from runstate_cluster.tls.contexts import CertificateError
from runstate_cluster.tls.reloader import certificates_of
from runstate_cluster.transport.requests import RequestError, RequestRefused

REQUEST_SECONDS = 2.0
RETRY_SECONDS = 0.5

log = logging.getLogger("cluster.restoration")


def reason_to_skip(file: str, config: NodeConfig, wait_seconds: float) -> str:
    """Return why this node must not restore, or "" once the backup exists and all nodes are known to be empty.

    Raises CommandError if that is still undecided after `wait_seconds`.
    """
    if config.id != (first := min(config.peers)):
        return f"only {first} restores, and {config.id} joins its cluster"
    try:
        if (cluster_id := _own_cluster(config)) is not None:
            return f"{config.data} already holds {config.id} of cluster {cluster_id}"
        return asyncio.run(_wait_for_decision(file, config, wait_seconds))
    except (CertificateError, DataDirectoryError) as error:
        raise CommandError(f"failed to restore the backup: {error}") from None


def _own_cluster(config: NodeConfig) -> str | None:
    if (cluster_id := cluster_of(config.data)) is not None:
        return cluster_id
    # After a completed restore, only the WAL may name the cluster. Opening the directory reads it.
    directory = open_data_directory(config.data, config.id)
    try:
        return directory.cluster_id
    finally:
        directory.close()


async def _wait_for_decision(file: str, config: NodeConfig, wait_seconds: float) -> str:
    certificates = certificates_of(config)
    context = None if certificates is None else certificates.client
    loop = asyncio.get_running_loop()
    deadline, reported = loop.time() + wait_seconds, ""
    others = sorted(config.peers.keys() - {config.id})
    while True:
        missing = [] if os.path.exists(file) else [f"the file {file}"]
        answers = await asyncio.gather(*(_cluster_at(name, config.peers[name], context) for name in others))
        for name, answer in zip(others, answers, strict=True):
            if isinstance(answer, RequestRefused):
                raise CommandError(f"failed to check that {name} at {config.peers[name]} is empty: {answer}")
            if isinstance(answer, RequestError):
                missing.append(f"{name} at {config.peers[name]} ({answer})")
            elif answer is not None:
                return f"{name} already belongs to cluster {answer}"
        if not missing:
            return ""
        awaited = ", ".join(missing)
        if loop.time() >= deadline:
            raise CommandError(
                f"failed to restore the backup: timed out waiting for {awaited}. Provide the file, start the other "
                "nodes with empty data directories, and run the command again"
            )
        if awaited != reported:
            log.info("waiting for %s", awaited)
            reported = awaited
        await asyncio.sleep(RETRY_SECONDS)


async def _cluster_at(name: str, address: str, context: ssl.SSLContext | None) -> str | RequestError | None:
    """Return a node's cluster ID, None if it is empty, or the error if it does not say."""
    try:
        return (await query_status(name, address, context, REQUEST_SECONDS)).cluster_id
    except RequestError as error:
        return error
