"""Key files: their format, and key rotation without downtime."""

from __future__ import annotations

import asyncio
import os
from hashlib import sha256
from pathlib import Path

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.auth.credentials import KEYS_MAX, KeyFileError, load_credentials, read_keys
from runstate_cluster.config.node_config import NodeConfig

OLD, NEW = "rsop_0123456789abcdef", "rsop_fedcba9876543210"


def digests(*secrets: str) -> frozenset[bytes]:
    return frozenset(sha256(secret.encode()).digest() for secret in secrets)


def test_the_keys_are_read_from_their_file(tmp_path: Path) -> None:
    path = tmp_path / "operator.key"
    path.write_text(f"  {OLD}\n")
    assert read_keys(path, "operator_key_file") == digests(OLD)
    path.write_text(f"{OLD}\r\n\n{NEW}\n")
    assert read_keys(path, "operator_key_file") == digests(OLD, NEW)
    assert read_keys(None, "operator_key_file") is None


@pytest.mark.parametrize(
    "content",
    [
        "",
        "\n",
        "short",
        "two words of a key file",
        f"{OLD}\nshort",
        "schlüssel-0123456789",
        "nul-\0-0123456789abcdef",
        "x" * 1025,
        "".join(f"{OLD}{i}\n" for i in range(KEYS_MAX + 1)),
    ],
    ids=range(9),
)
def test_invalid_key_file_is_rejected_without_quoting_it(tmp_path: Path, content: str) -> None:
    path = tmp_path / "operator.key"
    path.write_text(content, encoding="utf-8")
    with pytest.raises(KeyFileError, match="must have 1 to 16 keys, one per line") as refused:
        read_keys(path, "operator_key_file")
    assert OLD not in str(refused.value)


def test_unreadable_key_file_error_states_the_cause(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match=r"failed to read .*: No such file"):
        read_keys(tmp_path / "operator.key", "operator_key_file")
    (tmp_path / "binary").write_bytes(b"\xff\xfe" * 20)
    with pytest.raises(KeyFileError, match=r"failed to read .*: it is not UTF-8 text. Save it as UTF-8"):
        read_keys(tmp_path / "binary", "operator_key_file")


def test_reload_rotates_keys_and_ignores_an_invalid_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "operator.key"
    path.write_text(OLD)
    config = NodeConfig(
        id="n1", listen="127.0.0.1:1", peers={"n1": "127.0.0.1:2"}, data=tmp_path, operator_key_file=path
    )
    monkeypatch.setattr("runstate_api.auth.credentials.POLL_INTERVAL_S", 0.01)

    async def scenario() -> None:
        credentials = load_credentials(config)
        keeping = asyncio.create_task(credentials.reload_forever())

        async def becomes(content: str, *keys: str) -> None:
            (tmp_path / "new").write_text(content)
            os.replace(tmp_path / "new", path)
            async with asyncio.timeout(HANG_SECONDS):
                while credentials.operators != digests(*keys):
                    await asyncio.sleep(0.01)

        assert credentials.operators == digests(OLD)
        await becomes(f"{OLD}\n{NEW}\n", OLD, NEW)
        await becomes(NEW, NEW)
        path.write_text("half")
        async with asyncio.timeout(HANG_SECONDS):
            while "failed to reload the operator keys, keeping the previous ones" not in caplog.text:
                await asyncio.sleep(0.01)
        assert credentials.operators == digests(NEW)
        keeping.cancel()

    asyncio.run(scenario())
    assert OLD not in caplog.text
    assert NEW not in caplog.text
