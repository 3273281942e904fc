"""The files that operators write are read with a byte order mark, and rejected clearly in other encodings."""

from hashlib import sha256

import pytest

from runstate_api.auth.credentials import KeyFileError, read_keys
from runstate_api.cli.client import tls
from runstate_api.cli.client.env_file import read_environment_file
from runstate_api.cli.client.settings import read_key_file
from runstate_api.cli.core.errors import CommandError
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


@pytest.mark.parametrize(
    ("encoding", "cause"),
    [*((wide, "UTF-16 or UTF-32") for wide in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")), ("cp1252", "line 3")],
)
def test_other_encodings_are_rejected_with_the_remedy(tmp_path, encoding, cause):
    file = tmp_path / "file"
    file.write_text(TOML, encoding=encoding)
    readers = [lambda: load(file, {}, {}), lambda: read_keys(file, "operator_key_file"), lambda: read_key_file(file)]
    if encoding != "utf-16":
        readers.append(lambda: read_environment_file(file))
    for read in readers:
        with pytest.raises((ConfigError, KeyFileError, CommandError), match=f"{cause}.*; save it as UTF-8"):
            read()


def test_a_toml_error_names_an_invisible_character(tmp_path):
    (tmp_path / "file").write_text(TOML.replace("listen =", "listen\xa0="), encoding="utf-8", newline="\r\n")
    with pytest.raises(ConfigError, match=r"line 2 contains the invisible character U\+00A0"):
        load(tmp_path / "file", {}, {})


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
        with pytest.raises((CertificateError, AuthorityError, CommandError), match=f"{file} is encoded as UTF-16"):
            read()
        file.write_text(text, encoding="utf-8-sig", newline="\r\n")
        assert read()
