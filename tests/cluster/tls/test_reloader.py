"""Reloading peer certificates while a node runs, and rejecting invalid ones."""

import os
import shutil
from pathlib import Path

import pytest

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.tls.contexts import CertificateError, verify_own_certificate
from runstate_cluster.tls.reloader import PeerCertificates, certificates_of
from tests.cluster.support.certificates import Authority


class Files:
    """The three TLS files that a node is configured with."""

    def __init__(self, folder: Path, authority: Authority, name: str = "n1") -> None:
        self.authority, self.name = authority, name
        self.ca, self.certificate, self.key = (folder / name for name in ("ca.pem", "node.pem", "node.key"))
        shutil.copy(authority.certificate, self.ca)
        self.put(*authority.sign(name))

    def put(self, certificate: Path | None = None, key: Path | None = None) -> None:
        """Replace the files as an operator would, by renaming them one at a time."""
        for source, target in ((certificate, self.certificate), (key, self.key)):
            if source is not None:
                shutil.copy(source, target.with_suffix(".new"))
                os.replace(target.with_suffix(".new"), target)

    def read(self) -> PeerCertificates:
        return PeerCertificates(self.name, self.ca, self.certificate, self.key)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


@pytest.fixture
def files(tmp_path: Path, authority: Authority) -> Files:
    return Files(tmp_path, authority)


def test_a_certificate_of_another_node_is_refused(files: Files, authority: Authority) -> None:
    files.put(*authority.sign("n2"))
    with pytest.raises(CertificateError, match=r"node\.pem is issued to n2, but this node is n1: set tls_certificate"):
        files.read()


@pytest.mark.parametrize("days", [-1, 2])
def test_rejects_an_expired_or_foreign_certificate(files: Files, tmp_path: Path, days: int) -> None:
    """The node rejects an expired certificate, or one from another CA, before its peers would."""
    signing = files.authority if days < 0 else Authority(tmp_path / "another")
    files.put(*signing.sign("n1", days))
    reason = "certificate has expired" if days < 0 else "self-signed|issuer|signature"
    with pytest.raises(CertificateError, match=rf"failed to verify .*({reason}).*`runstate certs n1`"):
        files.read()


def test_reloads_replaced_files(files: Files, authority: Authority) -> None:
    used = files.read()
    before, ends_at = used.server, used.ends_at
    assert not used.reload()
    files.put(*authority.sign("n1", days=40))
    assert used.reload()
    assert used.server is not before
    assert used.ends_at > ends_at
    assert verify_own_certificate(used.server, used.client).ends_at == used.ends_at
    assert not used.reload()


def test_half_replaced_pair_logs_no_warning(
    files: Files, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    used = files.read()
    certificate, key = authority.sign("n1", days=40)
    files.put(certificate=certificate)
    assert not used.reload()
    assert caplog.text == ""
    files.put(key=key)
    assert used.reload()


def test_unusable_files_are_ignored_and_logged_once(
    files: Files, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    used = files.read()
    before = used.server
    files.put(certificate=authority.sign("n1")[0])
    for _ in range(5):
        assert not used.reload()
    files.key.unlink()
    for _ in range(5):
        assert not used.reload()
    assert used.server is before
    told = [record.message for record in caplog.records]
    assert len(told) == 2
    assert "key values mismatch" in told[0]
    assert "No such file" in told[1]
    files.put(*authority.sign("n1"))
    assert used.reload()


def test_new_ca_replaces_the_old_one(files: Files, tmp_path: Path) -> None:
    """Certificates signed by the first CA are no longer trusted."""
    used = files.read()
    another = Authority(tmp_path / "another")
    shutil.copy(another.certificate, files.ca)
    assert not used.reload()
    old_client = used.client
    files.put(*another.sign("n1"))
    assert used.reload()
    with pytest.raises(CertificateError):
        verify_own_certificate(used.server, old_client)


def test_reloads_when_a_symlink_is_repointed(files: Files, tmp_path: Path, authority: Authority) -> None:
    """Kubernetes updates secrets this way, by repointing a symlink to a directory."""
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:
        folder.mkdir()
        for source, name in zip(authority.sign("n1"), ("node.pem", "node.key"), strict=True):
            shutil.copy(source, folder / name)
    current = tmp_path / "current"
    current.symlink_to(folders[0])
    used = PeerCertificates("n1", files.ca, current / "node.pem", current / "node.key")
    turned = tmp_path / "turned"
    turned.symlink_to(folders[1])
    os.replace(turned, current)
    assert used.reload()


def test_certificates_are_loaded_only_if_configured(files: Files, tmp_path: Path) -> None:
    plain = NodeConfig(id="n1", listen="127.0.0.1:1", peers={"n1": "127.0.0.1:2"}, data=tmp_path)
    assert certificates_of(plain) is None
    encrypted = NodeConfig(
        id="n1",
        listen="127.0.0.1:1",
        peers={"n1": "127.0.0.1:2"},
        data=tmp_path,
        tls_ca=files.ca,
        tls_certificate=files.certificate,
        tls_key=files.key,
    )
    assert certificates_of(encrypted) is not None
