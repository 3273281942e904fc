"""`runstate certs`: the files that it creates, their use for TLS, and its errors."""

import sys
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cli import run as run_process
from runstate_api.http.tls import HttpsCertificate
from runstate_cluster.tls.contexts import CertificateError, peer_contexts, verify_own_certificate
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


def test_creates_a_ca_and_a_certificate_per_node(tmp_path: Path) -> None:
    made = run(tmp_path, "certs", "n1", "n2", "n3")
    assert (made.status, made.err) == (0, "")
    assert made.out.splitlines()[:3] == [
        "certs/ca.key  private key of the new CA: keep it safe and off the nodes",
        "certs/ca.pem  tls_ca for every node",
        "certs/n1.pem  tls_certificate for n1",
    ]
    folder = tmp_path / "certs"
    assert sorted(path.name for path in folder.iterdir()) == [
        f"{name}.{kind}" for name in ("ca", "n1", "n2", "n3") for kind in ("key", "pem")
    ]
    server, _ = peer_contexts(folder / "ca.pem", folder / "n2.pem", folder / "n2.key")
    _, client = peer_contexts(folder / "ca.pem", folder / "n3.pem", folder / "n3.key")
    assert verify_own_certificate(server, client).names == {"n2"}


def test_a_second_call_signs_another_node_and_overwrites_nothing(tmp_path: Path) -> None:
    assert run(tmp_path, "certs", "n1", "--dir", "here").status == 0
    before = {path.name: path.read_bytes() for path in (tmp_path / "here").iterdir()}
    refused = run(tmp_path, "certs", "n2", "n1", "--dir", "here")
    assert refused.status == 70
    assert refused.err.startswith("runstate: here/n1.pem already exists; move it aside")
    assert {path.name: path.read_bytes() for path in (tmp_path / "here").iterdir()} == before
    more = run(tmp_path, "certs", "n2", "--dir", "here", "--days", "30")
    assert (more.status, len(more.out.splitlines())) == (0, 2)


def test_rejects_invalid_node_ids_and_days(tmp_path: Path) -> None:
    for wrong in ("n1.example.com", "../n1", "ca", ""):
        refused = run(tmp_path, "certs", wrong)
        assert refused.status == 64
        assert "invalid node ID" in refused.err
    for days in ("0", "36501", "9" * 30):
        refused = run(tmp_path, "certs", "n1", "--days", days)
        assert (refused.status, refused.err) == (64, "runstate: --days must be 1 to 36500\n")
    assert list(tmp_path.iterdir()) == []


def test_missing_cryptography_error_says_how_to_install_it(tmp_path: Path) -> None:
    """A stub package of that name shadows the real one."""
    (tmp_path / "cryptography.py").write_text("raise ModuleNotFoundError('gone', name='cryptography')\n")
    refused = run_process(tmp_path, "certs", "n1", environ={"PYTHONPATH": f"{tmp_path}:{tree_environ()['PYTHONPATH']}"})
    assert refused.status == 70
    # The advice targets the environment that runs this command, not the one that `pip` would find.
    install = (
        f"  with pip: {sys.executable} -m pip install '.[certs]'\n  with uv:  uv tool install '.[certs,llm,mcp]'\n"
    )
    assert "the Python package cryptography is not installed. Install the `certs` extra" in refused.err
    assert refused.err.endswith(install)


def test_https_certificates_serve_clients_but_not_peers(tmp_path: Path) -> None:
    made = run(tmp_path, "certs", "--https", "n1=10.0.0.1,n1.example.com", "n2=::1")
    assert (made.status, made.err) == (0, "")
    assert made.out.splitlines()[1:3] == [
        "certs/https-ca.pem  RUNSTATE_CA_FILE for every client",
        "certs/n1-https.pem  https_certificate for n1",
    ]
    assert run(tmp_path, "certs", "n1", "n2").status == 0, "next to the members' certificates"
    folder = tmp_path / "certs"
    for host in ("10.0.0.1", "n1.example.com"):
        HttpsCertificate(folder / "n1-https.pem", folder / "n1-https.key", host)
    HttpsCertificate(folder / "n2-https.pem", folder / "n2-https.key", "::1")
    # A client-facing certificate never authenticates a member, whatever its host name.
    with pytest.raises(CertificateError):
        verify_own_certificate(*peer_contexts(folder / "ca.pem", folder / "n1-https.pem", folder / "n1-https.key"))


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--https", "n1"], "--https requires the host names or addresses of n1, such as n1=10.0.0.1"),
        (["n1=10.0.0.1"], "peer certificates take only a node ID"),
        (["--https", "n1=a b"], "'a b' is neither a host name nor an IP address"),
        (["--https", "n1=a", "n1=b"], "a node is listed twice"),
        (["--https", "https-ca=10.0.0.1"], "invalid node ID"),
    ],
)
def test_rejects_invalid_host_arguments(tmp_path: Path, arguments: list[str], said: str) -> None:
    refused = run(tmp_path, "certs", *arguments)
    assert refused.status in (64, 70)
    assert said in refused.err
