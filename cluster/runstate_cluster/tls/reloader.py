"""Reload this node's peer certificate when its files change, without a restart.

Invariant: the certificate in use was read completely, is signed by the CA, was valid when loaded and names this node.
Files that fail these checks are logged and ignored. Existing connections keep their certificates, and new connections
use the reloaded ones.
"""

import logging
import ssl
import time
from collections.abc import Callable
from pathlib import Path

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.file_watcher import FileWatcher
from runstate_cluster.tls.contexts import CertificateError, peer_contexts, verify_own_certificate

log = logging.getLogger("cluster.peer_certificates")


class PeerCertificates:
    """This node's current TLS contexts for peer connections.

    Attributes:
        server: The context for accepting connections.
        client: The context for dialling.
        ends_at: The certificate's expiry time in Unix seconds.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext
    ends_at: float

    def __init__(self, node_id: str, authority: Path, certificate: Path, key: Path) -> None:
        """Load the files. Raises CertificateError if they are unusable."""
        self._node_id = node_id
        self._paths = (authority, certificate, key)
        self._files = FileWatcher("certificates", self._paths, self._read, CertificateError)

    def reload(self) -> bool:
        """Reload the files if they have changed. Returns whether the contexts were replaced."""
        if not self._files.poll():
            return False
        log.info("reloaded the peer certificates; this node's certificate expires on %s", day(self.ends_at))
        return True

    def _read(self) -> None:
        authority, certificate, key = self._paths
        server, client = peer_contexts(authority, certificate, key)
        try:
            names, ends_at = verify_own_certificate(server, client)
        except CertificateError as error:
            raise CertificateError(
                f"failed to verify {certificate} against the CA {authority}: {error}; issue a new certificate with "
                f"`runstate certs {self._node_id}`"
            ) from error
        if self._node_id not in names:
            raise CertificateError(
                f"{certificate} is issued to {', '.join(sorted(names)) or 'no DNS name'}, but this node is "
                f"{self._node_id}: set tls_certificate to this node's certificate"
            )
        self.server, self.client, self.ends_at = server, client, ends_at


def certificates_of(config: NodeConfig) -> PeerCertificates | None:
    """Load the configured peer certificates, or return None without TLS. Raises CertificateError."""
    if config.tls_ca is None or config.tls_certificate is None or config.tls_key is None:
        return None
    return PeerCertificates(config.id, config.tls_ca, config.tls_certificate, config.tls_key)


def day(at: float, gmtime: Callable[[float], time.struct_time] = time.gmtime) -> str:
    """Format Unix seconds as a UTC date."""
    return time.strftime("%Y-%m-%d", gmtime(at))
