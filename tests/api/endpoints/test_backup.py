"""Backups over HTTP: a download is either complete or visibly aborted."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import aiohttp
import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.endpoints import backup
from runstate_cluster.backup.format import BackupError, Reader
from runstate_cluster.backup.verify import verify_backup
from tests.api.support.server import OPERATOR_KEY, Api, served

PATH = "/admin/v1/backup"


def parts_of(api: Api, monkeypatch: pytest.MonkeyPatch, parts: AsyncIterator[bytes]) -> None:
    async def given(deadline: float) -> AsyncIterator[bytes]:
        return parts

    monkeypatch.setattr(api.replica, "backup", given)


@served
async def test_backup_contains_every_space(api: Api) -> None:
    run = await api.run("kept")
    await api.operate("POST", "/spaces", {"name": "another"}, idempotency_key="whose answer is of no space")
    reply = await api.operate("GET", "/backup")
    assert (reply.status, reply.headers["Content-Type"]) == (200, "application/octet-stream")
    contents = verify_backup(Reader(io.BytesIO(reply.content)))
    assert contents.spaces[api.space].name == "default"
    assert {space.name for space in contents.spaces.values()} == {"default", "another"}
    assert contents.head.index == api.replica.machine.index
    assert run
    assert (await api.operate("HEAD", "/backup")).content == b""


@served
async def test_backup_requires_the_operator_key(api: Api) -> None:
    for key in (None, "rsk_unknown"):
        assert (await api.request("GET", PATH, key=key)).code == "UNAUTHENTICATED"
    assert (await api.request("GET", PATH, key=await api.make_key("admin", "read", "work"))).code == "FORBIDDEN"


@served
async def test_failure_during_the_download_aborts_the_response(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    async def broken() -> AsyncGenerator[bytes]:
        yield b'{"runstateBackup":1'
        raise BackupError("the disk fails")

    parts_of(api, monkeypatch, broken())
    with pytest.raises(aiohttp.ClientError):
        await api.operate("GET", "/backup")


@served
async def test_failure_before_the_first_byte_is_503(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    async def none() -> AsyncGenerator[bytes]:
        raise BackupError("the disk fails")
        yield b""

    parts_of(api, monkeypatch, none())
    refused = await api.operate("GET", "/backup")
    assert (refused.status, refused.code) == (503, "UNAVAILABLE")
    assert "the disk fails" in refused.error["message"]


@served
async def test_concurrent_backups_are_limited_and_stalled_ones_are_dropped(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = 0

    async def endless() -> AsyncGenerator[bytes]:
        nonlocal closed
        try:
            while True:
                yield bytes(1 << 20)
        finally:
            closed += 1

    async def given(deadline: float) -> AsyncGenerator[bytes]:
        return endless()

    monkeypatch.setattr(api.replica, "backup", given)
    monkeypatch.setattr(backup, "STALLED_S", 1.0)
    request = f"GET {PATH} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {OPERATOR_KEY}\r\n\r\n".encode()
    stalled: list[Any] = []
    for _ in range(backup.CONCURRENT_BACKUPS_MAX):
        reader, writer = await asyncio.open_connection("127.0.0.1", api.port, limit=1024)
        writer.write(request)
        assert await reader.read(12) == b"HTTP/1.1 200"
        stalled.append(writer)
    refused = await api.operate("GET", "/backup")
    assert refused.code == "SERVICE_RATE_LIMITED"
    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        while closed < backup.CONCURRENT_BACKUPS_MAX:
            await asyncio.sleep(0.01)
    for writer in stalled:
        writer.close()
