"""This node's certificate for the other members, as it is on the disk now: replaced files are taken up while it runs.

Invariant: what is in use was read whole, was signed by its authority, was valid when it was read and speaks for this
node. Files that do not fulfil that are complained of and change nothing.
Connections that exist go on with what they began with; new ones use what is in use now.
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
    """server, client: the contexts for accepting and for dialling. ends_at: the certificate's end in Unix seconds."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    ends_at: float

    def __init__(self, node_id: str, authority: Path, certificate: Path, key: Path) -> None:
        """Raises CertificateError when the files cannot be used."""
        self._node_id = node_id
        self._paths = (authority, certificate, key)
        self._files = FileWatcher("certificates", self._paths, self._read, CertificateError)

    def reload(self) -> bool:
        """Take up files that have changed. Returns whether the contexts are new."""
        if not self._files.poll():
            return False
        log.info("new certificates are in use; this node's ends on %s", day(self.ends_at))
        return True

    def _read(self) -> None:
        authority, certificate, key = self._paths
        server, client = peer_contexts(authority, certificate, key)
        try:
            names, ends_at = verify_own_certificate(server, client)
        except CertificateError as error:
            raise CertificateError(
                f"{certificate} would not be accepted by the other members, who ask for the authority of {authority}: "
                f"{error}; make another one with `runstate certs {self._node_id}`"
            ) from error
        if self._node_id not in names:
            raise CertificateError(
                f"{certificate} speaks for {', '.join(sorted(names)) or 'nobody'}, but this node is {self._node_id}: "
                "give it its own"
            )
        self.server, self.client, self.ends_at = server, client, ends_at


def certificates_of(config: NodeConfig) -> PeerCertificates | None:
    """Those that the configuration names, None without TLS. Raises CertificateError."""
    if config.tls_ca is None or config.tls_certificate is None or config.tls_key is None:
        return None
    return PeerCertificates(config.id, config.tls_ca, config.tls_certificate, config.tls_key)


def day(at: float, gmtime: Callable[[float], time.struct_time] = time.gmtime) -> str:
    """The day of a moment in Unix seconds."""
    return time.strftime("%Y-%m-%d", gmtime(at))
