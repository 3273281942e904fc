"""Large values go to the payload store, and every failure of the store has its own error."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from fsspec.asyn import AsyncFileSystem
from fsspec.implementations.local import LocalFileSystem

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import (
    ConfigError,
    LeaseLostError,
    NotFoundError,
    ResultTooLargeError,
    StoppedError,
    UnavailableError,
    ValidationError,
)
from runstate._core.runtime.signals import Flag
from runstate._core.values import payloads
from runstate._core.values.payloads import MARKER, apack, aunpack, check_store, pack, unpack

LARGE = {"text": "é" * 100_000}


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(payloads, "RETRY_SECONDS", (0, 0))
    monkeypatch.setattr(payloads, "OUTAGE_PAUSE_SECONDS", 0)
    return str(tmp_path / "store")


def test_64_kib_stay_inline_and_one_more_byte_needs_a_store():
    largest = "é" * 32_767
    assert pack(None, largest, "the result") == largest
    with pytest.raises(ResultTooLargeError, match=r"the result: its size of 65537 bytes .*payload_store="):
        pack(None, largest + "x", "the result")


def test_concurrent_writers_of_a_value_leave_one_object_and_a_reference_without_a_url(store, tmp_path):
    with ThreadPoolExecutor(4) as pool:
        references = list(pool.map(lambda _: pack(store, LARGE, "it"), range(8)))
    [file] = (tmp_path / "store").iterdir()
    assert references == [{MARKER: {"sha256": file.stem, "bytes": file.stat().st_size}}] * 8
    assert unpack(f"file://{store}/", references[0]) == LARGE


def test_async_versions_use_a_thread_only_for_the_store(monkeypatch):
    async def round_trip(data):
        return await aunpack("memory://payloads", await apack("memory://payloads", data, "it"))

    assert asyncio.run(round_trip(LARGE)) == LARGE
    monkeypatch.delattr(payloads, "run_in_thread")
    assert asyncio.run(round_trip("small")) == "small"


def test_data_that_looks_like_a_reference_round_trips(store):
    reference = pack(store, LARGE, "it")
    for data in (reference, pack(None, reference, "it"), {MARKER: 1}, {MARKER: {"sha256": "../secret", "bytes": 1}}):
        assert unpack(None, pack(None, data, "it")) == data
    assert unpack(store, pack(store, {MARKER: {"inline": LARGE}}, "it")) == {MARKER: {"inline": LARGE}}


def test_read_errors_name_the_cause_and_a_new_write_repairs_the_object(store, tmp_path):
    reference = pack(store, LARGE, "it")
    with pytest.raises(ConfigError, match=r"this process has none.*payload_store="):
        unpack(None, reference)
    with pytest.raises(NotFoundError, match="same store"):
        unpack(str(tmp_path), reference)
    [file] = (tmp_path / "store").iterdir()
    file.write_bytes(file.read_bytes().replace(b"text", b"next"))
    with pytest.raises(ValidationError, match="corrupt"):
        unpack(store, reference)
    assert unpack(store, pack(store, LARGE, "it")) == LARGE


def test_brief_failures_are_retried_and_a_failed_write_leaves_nothing(store, tmp_path, monkeypatch):
    move, failures = LocalFileSystem.mv, [ConnectionError("reset")] * 5

    def flaky(*args):
        if failures:
            raise failures.pop()
        move(*args)

    monkeypatch.setattr(LocalFileSystem, "mv", flaky)
    with pytest.raises(UnavailableError, match="ConnectionError: reset"):
        pack(store, LARGE, "it")
    assert not list((tmp_path / "store").iterdir())
    assert unpack(store, pack(store, LARGE, "it")) == LARGE


@pytest.mark.parametrize("failure", [ConnectionError("unreachable"), PermissionError("The token has expired.")])
def test_with_a_signal_failures_are_reported_and_retried_until_the_store_works(store, monkeypatch, caplog, failure):
    open_file, failures = LocalFileSystem._open, []

    def flaky(*args, **options):
        if failures:
            raise failures.pop()
        return open_file(*args, **options)

    monkeypatch.setattr(LocalFileSystem, "_open", flaky)
    failures += [failure] * 10
    reference = pack(store, LARGE, "it", Flag())
    failures += [failure] * 10
    assert asyncio.run(aunpack(store, reference, Flag())) == LARGE
    assert all(str(failure) in message for message in caplog.messages)
    assert "failed to write it to" in caplog.messages[0]
    assert "failed to read from" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("reason", "expected"), [(StoppedError("it is cancelled"), StoppedError), (NotFoundError("gone"), LeaseLostError)]
)
def test_the_signal_ends_the_retries(store, tmp_path, monkeypatch, reason, expected):
    (tmp_path / "store").touch()
    signal = Flag()
    monkeypatch.setattr(payloads, "report", lambda _: signal.set(reason))
    with pytest.raises(expected, match=str(reason)):
        pack(store, LARGE, "it", signal)


def test_cancelling_the_caller_ends_the_retries(store, tmp_path, monkeypatch):
    (tmp_path / "store").touch()
    monkeypatch.setattr(payloads, "OUTAGE_PAUSE_SECONDS", 30)
    threads = []

    async def main():
        writing = asyncio.ensure_future(apack(store, LARGE, "it", Flag()))

        def cancel(_):
            threads.append(threading.current_thread())
            writing.get_loop().call_soon_threadsafe(writing.cancel)

        monkeypatch.setattr(payloads, "report", cancel)
        await asyncio.wait([writing])

    asyncio.run(main())
    threads[0].join(BEFORE_EXPIRY_SECONDS)
    assert not threads[0].is_alive()


def test_the_deadline_cancels_the_request_to_a_silent_store(monkeypatch):
    requests = []

    class Silent(AsyncFileSystem):
        async def _pipe_file(self, path, *_):
            requests.append(path)
            await asyncio.Event().wait()

        _cat_file = _pipe_file

    reference = pack("memory://payloads", LARGE, "it")
    monkeypatch.setattr(payloads, "_open", lambda *_: (Silent(), "bucket"))
    monkeypatch.setattr(payloads, "ROUND_SECONDS", 0.02)
    monkeypatch.setattr(payloads, "BYTES_PER_SECOND", 1e9)
    for call in (check_store, lambda store: pack(store, LARGE, "it"), lambda store: unpack(store, reference)):
        with pytest.raises(UnavailableError, match="TimeoutError"):
            call("s3://bucket")
    assert len(requests) <= 3


def test_the_check_refuses_an_unusable_store_and_remembers_a_usable_one(store, tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="Check the location"):
        check_store(str(tmp_path / "file"))
    with pytest.raises(ConfigError, match=r"payload_store='nothing://host/a'.*driver"):
        check_store("nothing://user:password@host/a?signature=secret")
    check_store(store)
    assert not list((tmp_path / "store").iterdir())
    monkeypatch.setitem(sys.modules, "fsspec.core", None)
    check_store(store)
    with pytest.raises(ConfigError, match="pip install fsspec"):
        check_store(store + "2")
