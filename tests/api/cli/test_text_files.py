"""The files that operators write are read with a byte order mark, and rejected clearly in other encodings."""

from hashlib import sha256

import pytest

from runstate_api.auth.credentials import KeyFileError, read_keys
from runstate_api.cli.client import tls
from runstate_api.cli.client.env_file import read_environment_file
from runstate_api.cli.client.settings import read_key_file
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.export_file import read_lines
from runstate_api.http.tls import HttpsCertificate
from runstate_cluster.config.node_config import load
from runstate_cluster.config.options import ConfigError
from runstate_cluster.tls.ca import Authority, AuthorityError
from runstate_cluster.tls.contexts import CertificateError, peer_contexts

TOML = 'id = "n1"\nlisten = "127.0.0.1:7070"\ndata = "dätä"\n[peers]\nn1 = "127.0.0.1:7080"\n'
KEYS = ("old-key-0123456789", "new-key-0123456789")


def test_byte_order_marks_and_crlf_are_ignored(tmp_path):
    file = tmp_path / "file"
    file.write_text(TOML, encoding="utf-8-sig", newline="\r\n")
    assert load(file, {}, {}).data.name == "dätä"
    file.write_bytes(b"".join(f"{key}\r\n".encode("utf-8-sig") for key in KEYS))  # two files, concatenated
    assert read_keys(file, "operator_key_file") == {sha256(key.encode()).digest() for key in KEYS}
    assert read_key_file(file) == KEYS[0]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-32", "cp1252"])
@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda file: load(file, {}, {}), id="configuration"),
        pytest.param(lambda file: read_keys(file, "operator_key_file"), id="keys of a node"),
        pytest.param(lambda file: list(read_lines(file)), id="export"),
        read_key_file,
        read_environment_file,
    ],
)
def test_other_encodings_are_rejected_with_the_file_the_cause_and_the_remedy(tmp_path, read, encoding):
    file = tmp_path / "file"
    file.write_text(TOML, encoding=encoding)
    with pytest.raises(
        (ConfigError, KeyFileError, CommandError), match=f"{file}.* is not UTF-8 text. Save it as UTF-8"
    ):
        read(file)


def test_pem_files_may_have_a_byte_order_mark_but_not_be_utf_16(tmp_path):
    authority = Authority(tmp_path)
    certificate, key = authority.sign_host("n1", ["127.0.0.1"], days=2)
    for file, read in (
        (authority.certificate, lambda: peer_contexts(authority.certificate, certificate, key)),
        (certificate, lambda: peer_contexts(authority.certificate, certificate, key)),
        (key, lambda: HttpsCertificate(certificate, key, "127.0.0.1")),
        (authority.key, lambda: Authority(tmp_path)),
        (authority.certificate, lambda: tls._context(str(authority.certificate))),
    ):
        text = file.read_text(encoding="utf-8-sig")
        file.write_text(text, encoding="utf-16")
        with pytest.raises((CertificateError, AuthorityError, CommandError), match=f"{file} is not UTF-8 text"):
            read()
        file.write_text(text, encoding="utf-8-sig", newline="\r\n")
        assert read()
