"""The HTTPS certificate for clients, reloaded when its files change.

Invariant: the certificate in use was valid when it was loaded and covers this node's advertised address, so a client
that is directed there accepts it. A reloaded certificate applies to new connections only.
"""

import logging
import ssl
from pathlib import Path

from runstate_cluster.config.addresses import parse_url
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.file_watcher import FileWatcher
from runstate_cluster.runtime.text_files import encoding_problem
from runstate_cluster.tls.contexts import CertificateError, reason, verify_own_certificate
from runstate_cluster.tls.reloader import day

log = logging.getLogger("runstate.http")


class HttpsCertificate:
    """The certificate that this node presents to clients.

    Attributes:
        context: The TLS context for the listening socket. It stays valid across reloads.
        ends_at: When the current certificate expires, in Unix seconds.
    """

    ends_at: float

    def __init__(self, certificate: Path, key: Path, hostname: str) -> None:
        """Load the certificate and check it against `hostname`, which clients connect to. Raises CertificateError."""
        self._paths = (certificate, key)
        self._hostname = hostname
        self._current: ssl.SSLContext
        self._files = FileWatcher("HTTPS certificate and key", self._paths, self._read, CertificateError)
        self.context = _context(*self._paths)
        # The callback runs in every handshake, even if the client sends no server name.
        self.context.sni_callback = self._select_context

    def reload(self) -> None:
        """Reload the certificate and key if their files have changed."""
        if self._files.poll():
            log.info("reloaded the HTTPS certificate; it expires on %s", day(self.ends_at))

    def _select_context(self, connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = self._current

    def _read(self) -> None:
        certificate, key = self._paths
        current = _context(certificate, key)
        # A test client that trusts this certificate directly checks everything except its issuer.
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            client.load_verify_locations(certificate)
            self.ends_at = verify_own_certificate(current, client, self._hostname).ends_at
        except (CertificateError, OSError) as error:
            cause = reason(error) if isinstance(error, OSError) else error
            raise CertificateError(
                f"clients that connect to {self._hostname} would reject {certificate}: {cause}"
            ) from error
        self._current = current


def _context(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password="")  # never prompt for a password
    except OSError as error:
        cause = encoding_problem(certificate, key) or reason(error)
        raise CertificateError(f"failed to load certificate {certificate} with key {key}: {cause}") from error
    return context


def load_certificate(config: NodeConfig) -> HttpsCertificate | None:
    """Load the configured HTTPS certificate, or return None for plain HTTP. Raises CertificateError."""
    if config.https_certificate is None or config.https_key is None:
        return None
    url = parse_url(config.advertise)
    assert url is not None, config.advertise
    return HttpsCertificate(config.https_certificate, config.https_key, url.hostname or "")
