"""Every peer message survives encoding and decoding, and malformed ones are rejected."""

from typing import Any

import msgspec
import pytest

from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import (
    AnyFrame,
    AppendEntries,
    AppendResponse,
    DivergenceReport,
    Expulsion,
    HashMismatch,
    HashReport,
    InstallChunk,
    InstallProgress,
    InstallSnapshot,
    MalformedFrame,
    PreVote,
    PreVoteResponse,
    ProposalRejection,
    Propose,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    TimeoutNow,
    TransferFailure,
    TransferRequest,
    Vote,
)

EXAMPLES: list[AnyFrame] = [
    AppendEntries(7, 3, 9, 6, [(7, b"\x20entry"), (7, b"\x01")], 8, 1000, 2000, (8, b"digest"), False),
    AppendEntries(7, 3, 9, 6, [], 8, 1000, 2000, None, True),
    AppendEntries(7, 3, 9, 6, [], 8, 1000, 2000, None, False, {"n1": (9, None, None), "n2": (8, 1 << 40, -5)}),
    AppendResponse(7, 3, 2**63 - 1, True, 11, 12, 11, 2000),
    AppendResponse(7, 3, 2**63 - 1, True, 11, 12, 11, 2000, 1 << 40),
    PreVote(8, 5, 11, 7, 1),
    PreVoteResponse(7, 5, True, 1),
    RequestVote(8, 11, 7, 1, 0),
    Vote(8, True, 1, 2000),
    TimeoutNow(7, 5, 11),
    TransferRequest(7, 1, None),
    TransferRequest(7, 2, "n2"),
    TransferFailure(7, 2, "reason", True),
    Propose(7, 2**63 - 1, 4, [(4, False, b"operation"), (5, True, b"")]),
    ProposalRejection(8, 7, 1, [4, 5], "no room"),
    ProposalRejection(8, 7, 1, [4, 5], "no disk space", True),
    ReadIndex(7, 1),
    ReadIndexResponse(7, 1, 11),
    Expulsion(7, "reason"),
    DivergenceReport(7, 11, bytes(32)),
    InstallSnapshot(7, 1, 3, 9, 6, b"\x20entry", b"meta", 12),
    InstallChunk(7, 1, 0, b"records", False),
    InstallProgress(7, 1, -1, 0),
    HashReport(7, 9, bytes(16), 1),
    HashMismatch(7, 9, b""),
]


@pytest.mark.parametrize("frame", EXAMPLES, ids=lambda frame: type(frame).__name__)
def test_frames_round_trip(frame: AnyFrame) -> None:
    wire = msgspec.msgpack.encode(messages.encode(frame))
    assert messages.decode(msgspec.msgpack.decode(wire)) == frame


def test_every_frame_has_an_example() -> None:
    assert {type(frame) for frame in EXAMPLES} == set(AnyFrame.__args__)


@pytest.mark.parametrize(
    "message",
    [
        {},
        {"type": "unknown", "term": 1},
        {"type": "vote", "term": 1},
        {"type": "read_index", "term": "1", "number": 1},
        {"type": "read_index", "term": True, "number": 1},
        {"type": "propose", "term": 1, "session": 1, "floor": 0, "operations": [[1, False]]},
        {"type": "append_entries", "term": 1, "commit_index": 1, "entries": [], "prevLogIdx": 1, "prevLogTerm": 1},
    ],
)
def test_rejects_malformed_frames(message: dict[str, Any]) -> None:
    with pytest.raises(MalformedFrame):
        messages.decode(message)


def test_only_appends_and_pre_votes_may_be_sent_before_the_sync() -> None:
    unbound = {messages.encode(frame)["type"] for frame in EXAMPLES} & messages.SENT_BEFORE_SYNC
    assert unbound == {"append_entries", "pre_vote", "pre_vote_answer"}
