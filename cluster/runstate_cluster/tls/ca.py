"""Create the cluster's certificate authorities (CAs) and issue certificates.

The peer CA issues certificates whose DNS name is a node ID, valid for both client and server authentication. A separate
HTTPS CA issues certificates for host names and IP addresses, so an HTTPS certificate can never authenticate a peer.

Private keys are readable only by their owner. No file is ever overwritten, so running a command twice cannot destroy a
key that is in use. This module needs the `cryptography` package, which a running node does not.
"""

import datetime
import ipaddress
import os
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from runstate_cluster.config.addresses import parse_address
from runstate_cluster.runtime.filesystem import make_directory, sync_directory, sync_file
from runstate_cluster.runtime.text_files import encoding_problem

MEMBERS = "ca"
CLIENTS = "https-ca"
AUTHORITY_DAYS = 3650
# Backdate certificates, so that a member whose clock is behind accepts a new one.
_BACKDATE = datetime.timedelta(hours=1)

_USAGES = {"content_commitment", "crl_sign", "data_encipherment", "decipher_only", "digital_signature"}
_USAGES |= {"encipher_only", "key_agreement", "key_cert_sign", "key_encipherment"}


class AuthorityError(Exception):
    """No certificate was issued. The message gives the cause and the remedy."""


class Authority:
    """A CA whose certificate and key are in a directory. Issued certificates are written next to them."""

    def __init__(self, folder: Path, name: str = MEMBERS) -> None:
        """Load the CA, creating it and the directory if necessary. Raises AuthorityError."""
        self.folder, self._name = folder, name
        self.certificate, self.key = folder / f"{name}.pem", folder / f"{name}.key"
        self.is_new = not self.certificate.exists() and not self.key.exists()
        try:
            if self.is_new:
                make_directory(folder)
                self._make()
            self._own = x509.load_pem_x509_certificate(self.certificate.read_bytes())
            signing = serialization.load_pem_private_key(self.key.read_bytes(), None)
        except (OSError, ValueError, TypeError) as error:
            cause = encoding_problem(self.certificate, self.key) or error
            raise AuthorityError(f"failed to load the CA in {folder}: {cause}") from error
        if not isinstance(signing, ec.EllipticCurvePrivateKey) or signing.public_key() != self._own.public_key():
            raise AuthorityError(f"{self.key} is not the key of {self.certificate}: put the matching files back")
        self._signing = signing

    def _make(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name(
            [
                x509.NameAttribute(
                    NameOID.COMMON_NAME, f"runstate {'cluster' if self._name == MEMBERS else 'https'} authority"
                )
            ]
        )
        builder = _builder(name, name, key, datetime.timedelta(days=AUTHORITY_DAYS))
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        builder = builder.add_extension(_usage("key_cert_sign", "crl_sign"), critical=True)
        _write(self.folder, self._name, key, builder.sign(key, hashes.SHA256()))

    def sign(self, node_id: str, days: float) -> tuple[Path, Path]:
        """Issue a peer certificate, and return the paths of the certificate and its key.

        It is valid for `days`, or until the CA expires if that is sooner. Raises AuthorityError if a file already
        exists.
        """
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._sign(node_id, [x509.DNSName(node_id)], purposes, days)

    def sign_host(self, file_name: str, hosts: Sequence[str], days: float) -> tuple[Path, Path]:
        """Like `sign`, for a server with these host names and IP addresses. An invalid host raises AuthorityError."""
        names: list[x509.GeneralName] = []
        for host in hosts:
            try:
                names.append(x509.IPAddress(ipaddress.ip_address(host)))
            except ValueError:
                if parse_address(f"{host}:1") is None or not host.isascii():
                    raise AuthorityError(f"{host!r} is neither a host name nor an IP address") from None
                names.append(x509.DNSName(host))
        return self._sign(file_name, names, [ExtendedKeyUsageOID.SERVER_AUTH], days)

    def _sign(
        self, file_name: str, names: Sequence[x509.GeneralName], purposes: list[x509.ObjectIdentifier], days: float
    ) -> tuple[Path, Path]:
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, file_name)])
        left = self._own.not_valid_after_utc - datetime.datetime.now(datetime.UTC)
        builder = _builder(name, self._own.subject, key, min(datetime.timedelta(days=days), left))
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        builder = builder.add_extension(_usage("digital_signature"), critical=True)
        builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._signing.public_key())
        builder = builder.add_extension(issuer, critical=False)
        return _write(self.folder, file_name, key, builder.sign(self._signing, hashes.SHA256()))


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, validity: datetime.timedelta
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, now + validity) - _BACKDATE)
        .not_valid_after(now + validity)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _usage(*allowed: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{usage: usage in allowed for usage in _USAGES})


def _write(
    folder: Path, name: str, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate
) -> tuple[Path, Path]:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    paths = folder / f"{name}.pem", folder / f"{name}.key"
    for path in paths:
        if path.exists():
            raise AuthorityError(
                f"{path} already exists, and certificates and keys are never overwritten: move it aside first"
            )
    try:
        # Certificates are world-readable: copies keep their mode, and agents or Prometheus run as other users.
        contents = (certificate.public_bytes(pem), 0o644), (private, 0o600)
        for path, (content, mode) in zip(paths, contents, strict=True):
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                file.write(content)
                file.flush()
                sync_file(file.fileno())
        sync_directory(folder)
    except OSError as error:
        raise AuthorityError(f"failed to write to {folder}: {error.strerror}") from error
    return paths
