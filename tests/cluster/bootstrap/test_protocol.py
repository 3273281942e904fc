"""The requests and responses of the bootstrap protocol."""

import asyncio
from pathlib import Path

import pytest

from chaos.harness.ports import free_addresses
from runstate_cluster.bootstrap.protocol import (
    WRITTEN,
    BootstrapResponder,
    deliver_genesis,
    query_status,
)
from runstate_cluster.storage.data_directory import open_data_directory
from runstate_cluster.transport.framing import encode_frame
from runstate_cluster.transport.handshake import PROTOCOL
from runstate_cluster.transport.requests import RequestError, RequestRefused
from runstate_statemachine.schema.log_entry import genesis_entry
from tests.cluster.support.loops import AsyncioLoop, run


def test_responder_handles_only_bootstrap_requests(tmp_path: Path) -> None:
    directory = open_data_directory(tmp_path, "n1")
    answers = BootstrapResponder(directory, {"n1"}, feature_level=8)
    for frame in (None, 7, [], ["bootstrap"], ["bootstrap?", 1], ["genesis", b"", 1], {"genesis": b""}):
        assert answers(frame) is None
    assert answers(["bootstrap?"]) == ["bootstrap", PROTOCOL, "n1", directory.incarnation, None, None, None, None, 8]
    refused = answers(["genesis", b"garbage"])
    assert refused is not None
    assert refused[0] == "refused"
    entry = genesis_entry("c", {"n1": directory.incarnation}, 0, b"")
    assert answers(["genesis", entry]) == answers(["genesis", entry]) == WRITTEN
    directory.close()


def _answered(answer: bytes) -> list[RequestError]:
    """Return the outcomes of a query and a delivery to a server that always responds with `answer`."""
    raised: list[RequestError] = []

    async def work() -> None:
        async def other(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(10)
            writer.write(answer)
            await writer.drain()
            writer.close()

        (address,) = free_addresses(1)
        async with await asyncio.start_server(other, *address.split(":")):
            for request in (
                query_status("n1", address, None, 0.5),
                deliver_genesis("n1", address, None, b"", 0.5),
            ):
                try:
                    await request
                except RequestError as error:
                    raised.append(error)

    run(AsyncioLoop, work())
    return raised


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (["refused", "not now"], "not now"),
        (["bootstrap", 9], "not a node of a compatible release"),
        (["written?"], "not a node of a compatible release"),
        ({"type": "x"}, "not a node of a compatible release"),
        (7, "not a node of a compatible release"),
    ],
    ids=repr,
)
def test_unexpected_response_is_not_retryable(frame: object, reason: str) -> None:
    asked, delivered = _answered(encode_frame(frame))
    for error in (asked, delivered):
        assert isinstance(error, RequestRefused)
        assert reason in str(error)


@pytest.mark.parametrize(
    ("standing", "reason"),
    [
        (["n1"], "malformed"),
        (["n1", "7", None, None], "malformed"),
        (["n1", 7, None, "text"], "malformed"),
        (["n1", 7, "c", b"no entry"], "first log entry is invalid"),
        (["n2", 7, None, None], "n2 is running at that address"),
    ],
    ids=repr,
)
def test_invalid_status_is_not_retryable(standing: list[object], reason: str) -> None:
    asked, _ = _answered(encode_frame(["bootstrap", PROTOCOL, *standing]))
    assert isinstance(asked, RequestRefused)
    assert reason in str(asked)


@pytest.mark.parametrize("answer", [b"", b"\x00\x00", encode_frame(["bootstrap", 1])[:-1]], ids=repr)
def test_truncated_response_is_retryable(answer: bytes) -> None:
    for error in _answered(answer):
        assert not isinstance(error, RequestRefused)


def test_refused_connection_is_retryable_but_an_invalid_address_is_not() -> None:
    async def work() -> None:
        (address,) = free_addresses(1)
        with pytest.raises(RequestError) as caught:
            await query_status("n1", address, None, 0.5)
        assert not isinstance(caught.value, RequestRefused)
        with pytest.raises(RequestRefused, match="not host:port"):
            await query_status("n1", "nowhere", None, 0.5)

    run(AsyncioLoop, work())
