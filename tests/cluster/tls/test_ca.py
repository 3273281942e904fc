"""The cluster's CA issues immediately usable certificates and never overwrites a file."""

import stat
import time
from pathlib import Path

import pytest

from runstate_cluster.tls.ca import AUTHORITY_DAYS, Authority, AuthorityError
from runstate_cluster.tls.contexts import peer_contexts, verify_own_certificate


def test_issued_certificate_passes_peer_verification(tmp_path: Path) -> None:
    made = Authority(tmp_path / "certs")
    assert made.is_new
    paths = made.sign("node_1-a", days=10)
    assert [path.name for path in paths] == ["node_1-a.pem", "node_1-a.key"]
    proven = verify_own_certificate(*peer_contexts(made.certificate, *paths))
    assert proven.names == {"node_1-a"}
    assert proven.ends_at - time.time() == pytest.approx(10 * 86_400, abs=60)


def test_existing_ca_is_reused(tmp_path: Path) -> None:
    first = Authority(tmp_path)
    one = first.sign("n1", days=1)
    again = Authority(tmp_path)
    assert not again.is_new
    server, _ = peer_contexts(first.certificate, *one)
    _, client = peer_contexts(again.certificate, *again.sign("n2", days=1))
    assert verify_own_certificate(server, client).names == {"n1"}


def test_keys_are_private_and_certificates_world_readable(tmp_path: Path) -> None:
    folder = tmp_path / "certs"
    Authority(folder).sign("n1", days=1)
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    modes = {(path.suffix, stat.S_IMODE(path.stat().st_mode)) for path in folder.iterdir()}
    assert modes == {(".key", 0o600), (".pem", 0o644)}


def test_never_overwrites_files(tmp_path: Path) -> None:
    made = Authority(tmp_path)
    made.sign("n1", days=1)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(
        AuthorityError, match=r"n1\.pem already exists, and certificates and keys are never overwritten"
    ):
        made.sign("n1", days=1)
    (tmp_path / "n2.key").write_text("somebody's")
    with pytest.raises(AuthorityError, match=r"n2\.key already exists"):
        made.sign("n2", days=1)
    assert {path: path.read_bytes() for path in before} == before
    assert not (tmp_path / "n2.pem").exists()


def test_rejects_a_ca_key_without_its_certificate(tmp_path: Path) -> None:
    Authority(tmp_path)
    (tmp_path / "ca.pem").unlink()
    with pytest.raises(AuthorityError, match=r"failed to load the CA in .*No such file"):
        Authority(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["ca.key"]


def test_reports_a_key_of_another_ca(tmp_path: Path) -> None:
    Authority(tmp_path / "a")
    Authority(tmp_path / "b")
    (tmp_path / "a" / "ca.key").write_bytes((tmp_path / "b" / "ca.key").read_bytes())
    with pytest.raises(AuthorityError, match=r"ca\.key is not the key of"):
        Authority(tmp_path / "a")


def test_no_certificate_outlives_its_authority(tmp_path: Path) -> None:
    made = Authority(tmp_path)
    ends_at = verify_own_certificate(
        *peer_contexts(made.certificate, *made.sign("n1", days=2 * AUTHORITY_DAYS))
    ).ends_at
    assert ends_at <= time.time() + AUTHORITY_DAYS * 86_400


def test_reports_an_unwritable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(AuthorityError, match="failed to load the CA in "):
        Authority(tmp_path / "file" / "certs")
