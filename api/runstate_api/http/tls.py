"""HTTPS: the certificate that clients see, as it is on the disk now.

Invariant: what is in use was valid when it was read and covers the address that this node advertises, so that a client
which is sent there accepts it. Replaced files greet whoever comes from then on; connections that exist go on.
"""

from __future__ import annotations

import logging
import ssl
from pathlib import Path

from runstate_cluster.config.addresses import parse_url
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.file_watcher import FileWatcher
from runstate_cluster.tls.contexts import CertificateError, reason, verify_own_certificate
from runstate_cluster.tls.reloader import day

log = logging.getLogger("runstate.http")


class HttpsCertificate:
    """context: for the listening socket, for life. ends_at: the certificate's end in Unix seconds."""

    ends_at: float

    def __init__(self, certificate: Path, key: Path, hostname: str) -> None:
        """hostname: name or address by which clients reach this node. Raises CertificateError."""
        self._paths = (certificate, key)
        self._hostname = hostname
        self._current: ssl.SSLContext
        self._files = FileWatcher("certificate and key for clients", self._paths, self._read, CertificateError)
        self.context = _context(*self._paths)
        # Asked at every greeting, also by clients that name no host.
        self.context.sni_callback = self._select_context

    def reload(self) -> None:
        """Take up files that have changed."""
        if self._files.poll():
            log.info("a new certificate for clients is in use; it ends on %s", day(self.ends_at))

    def _select_context(self, connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = self._current

    def _read(self) -> None:
        certificate, key = self._paths
        current = _context(certificate, key)
        # A client that trusts this very certificate finds all that is wrong with it but who signed it.
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            client.load_verify_locations(certificate)
            self.ends_at = verify_own_certificate(current, client, self._hostname).ends_at
        except (CertificateError, OSError) as error:
            said = reason(error) if isinstance(error, OSError) else error
            raise CertificateError(
                f"clients that come to {self._hostname} would refuse {certificate}: {said}"
            ) from error
        self._current = current


def _context(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password="")  # never ask for one at a terminal
    except OSError as error:
        raise CertificateError(f"{certificate} and {key} cannot be used together: {reason(error)}") from error
    return context


def load_certificate(config: NodeConfig) -> HttpsCertificate | None:
    """As the configuration says, None for plain HTTP. Raises CertificateError."""
    if config.https_certificate is None or config.https_key is None:
        return None
    url = parse_url(config.advertise)
    assert url is not None, config.advertise
    return HttpsCertificate(config.https_certificate, config.https_key, url.hostname or "")
