"""TLS contexts for mutual TLS (mTLS) between members.

Any certificate signed by the cluster's CA identifies a member, and its DNS name (subjectAltName) is the node ID. Host
names are not checked, so a node can move to another address.
"""

import ssl
from pathlib import Path
from typing import Any, NamedTuple

from runstate_cluster.runtime.text_files import encoding_problem

_FLIGHTS_MAX = 10  # a handshake needs three flights


class CertificateError(Exception):
    """A certificate or key is unusable. The message gives the cause."""


class CertificateInfo(NamedTuple):
    """The DNS names of a verified certificate, and its expiry time (`ends_at`) in Unix seconds."""

    names: frozenset[str]
    ends_at: float


def peer_certificate(connection: ssl.SSLObject | ssl.SSLSocket) -> CertificateInfo:
    """Return the other side's verified certificate. It has no names if none was presented."""
    fields: Any = connection.getpeercert() or {}
    names = frozenset(value for kind, value in fields.get("subjectAltName", ()) if kind == "DNS")
    return CertificateInfo(names, float(ssl.cert_time_to_seconds(fields["notAfter"])) if fields else 0.0)


def peer_contexts(authority: Path, certificate: Path, key: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Build the server and client contexts from PEM files. Both require the other side's certificate.

    Raises CertificateError if a file cannot be read or the key does not match the certificate.
    """
    contexts = []
    for purpose in (ssl.Purpose.CLIENT_AUTH, ssl.Purpose.SERVER_AUTH):
        try:
            context = ssl.create_default_context(purpose, cafile=str(authority))
        except OSError as error:
            cause = encoding_problem(authority) or reason(error)
            raise CertificateError(f"failed to load the CA certificate {authority}: {cause}") from error
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(certificate, key, password="")  # never prompt for a password
        except OSError as error:
            cause = encoding_problem(certificate, key) or reason(error)
            raise CertificateError(
                f"failed to load the certificate {certificate} with the key {key}: {cause}"
            ) from error
        contexts.append(context)
    return contexts[0], contexts[1]


def verify_own_certificate(
    server: ssl.SSLContext, client: ssl.SSLContext, hostname: str | None = None
) -> CertificateInfo:
    """Verify this node's certificate with an in-memory TLS handshake between its own contexts, and return it.

    This detects an expired certificate or the wrong CA before a peer does. `hostname` is for a client context that
    checks host names. Raises CertificateError.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling = client.wrap_bio(to_client, to_server, server_hostname=hostname)
    waiting = [dialling, server.wrap_bio(to_server, to_client, server_side=True)]
    for _ in range(_FLIGHTS_MAX):
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                raise CertificateError(reason(error)) from error
    if waiting:
        raise CertificateError("the TLS handshake did not complete")
    return peer_certificate(dialling)


def reason(error: OSError) -> str:
    """Return the reason for an error, without the TLS library's function names and line numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if isinstance(error, ssl.SSLError):
        return (error.reason or str(error)).lower().replace("_", " ")
    return error.strerror or str(error)
