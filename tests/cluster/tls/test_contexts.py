"""Peer TLS contexts: certificate contents and errors for unusable files."""

import ssl
import time
from pathlib import Path

import pytest

from runstate_cluster.tls.contexts import CertificateError, peer_contexts, verify_own_certificate
from tests.cluster.support.certificates import Authority


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("certificates"))


def test_verification_returns_the_certificates_name_and_expiry(authority: Authority) -> None:
    server, _ = peer_contexts(authority.certificate, *authority.sign("n1"))
    _, client = peer_contexts(authority.certificate, *authority.sign("n2"))
    proven = verify_own_certificate(server, client)
    assert proven.names == {"n1"}
    assert 86_400 < proven.ends_at - time.time() < 3 * 86_400


def test_contexts_require_certificates_and_tls_1_3(authority: Authority) -> None:
    for context in peer_contexts(authority.certificate, *authority.sign("n1")):
        assert context.verify_mode is ssl.CERT_REQUIRED
        assert context.minimum_version is ssl.TLSVersion.TLSv1_3


def test_rejects_a_certificate_of_another_ca(authority: Authority, tmp_path: Path) -> None:
    stranger = Authority(tmp_path)
    ours = peer_contexts(authority.certificate, *authority.sign("n1"))
    theirs = peer_contexts(stranger.certificate, *stranger.sign("n2"))
    for server, client in ((ours[0], theirs[1]), (theirs[0], ours[1])):
        with pytest.raises(CertificateError, match=r"self-signed|issuer|signature"):
            verify_own_certificate(server, client)


def test_reports_an_expired_certificate(authority: Authority) -> None:
    with pytest.raises(CertificateError, match="certificate has expired"):
        verify_own_certificate(*peer_contexts(authority.certificate, *authority.sign("n1", days=-1)))


def test_reports_unusable_files(authority: Authority, tmp_path: Path) -> None:
    certificate, key = authority.sign("n1")
    empty = tmp_path / "empty"
    empty.touch()
    with pytest.raises(CertificateError, match=r"failed to load the CA certificate .*none\.pem: No such file"):
        peer_contexts(tmp_path / "none.pem", certificate, key)
    with pytest.raises(CertificateError, match=r"failed to load the CA certificate .*empty: no certificate"):
        peer_contexts(empty, certificate, key)
    with pytest.raises(
        CertificateError, match=r"failed to load the certificate .* with the key .*: key values mismatch"
    ):
        peer_contexts(authority.certificate, certificate, authority.sign("n2")[1])
    with pytest.raises(CertificateError, match=r"failed to load the certificate .* with the key .*: No such file"):
        peer_contexts(authority.certificate, certificate, tmp_path / "none.key")
