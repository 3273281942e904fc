"""The peer messages (frames) of the Raft protocol.

A frame is sent as a dict with a "type" tag. `decode` validates every field, so handlers never see a malformed frame.
Tags and field names are part of the wire format and must not change.

The messages follow figure 2 of the Raft paper (Ongaro and Ousterhout, 2014) and sections 3.10, 4.2.3, 6.4 and 9.6 of
Ongaro's thesis. Every response carries the responder's term, so that a stale sender learns of a newer one.
"""

from collections.abc import Callable
from typing import Any, TypeAlias, cast

import msgspec

from runstate_cluster.runtime.interfaces import MemoryReading, Message

# (sender, frame, monotonic time) -> True if the frame needs no iteration of the Raft loop
Handler: TypeAlias = Callable[[str, Any, float], bool | None]


class Frame(msgspec.Struct, frozen=True, tag_field="type", gc=False):
    """Base class of peer messages. `term` is the sender's current term, except in `PreVote`."""

    term: int


class AppendEntries(Frame, frozen=True, tag="append_entries"):
    """Leader to follower: the entries after `prev_index`, or none for a heartbeat.

    Attributes:
        round: A sequence number over all frames that the leader sends in this term, to any follower.
        entries: (term, command) pairs.
        lease_now_ms: The leader's lease time.
        wall_now_ms: The cluster's wall time.
        digest: The leader's applied index, and its chain digest at that index.
        quiet: The frame only announces the commit index. The follower responds only if its log does not match.
        members: Sent once a second. Each member's match index, free disk bytes and clock offset in milliseconds.
        exhausted: Sent with `members`. Why the leader rejects new work for lack of disk space or memory, if it does.
        memory: Sent with `members`. The memory of each member that has reported it.
    """

    round: int
    prev_index: int
    prev_term: int
    entries: list[tuple[int, bytes]]
    commit_index: int
    lease_now_ms: int
    wall_now_ms: int
    digest: tuple[int, bytes] | None
    quiet: bool
    members: dict[str, tuple[int, int | None, int | None]] | None = None
    exhausted: str | None = None
    memory: dict[str, MemoryReading] | None = None


class AppendResponse(Frame, frozen=True, tag="appended"):
    """The response to `AppendEntries`.

    Attributes:
        round: The round of the request.
        success: The follower's log durably matches the leader's up to `match_index`.
        hint: The next index that the leader should try after a rejection.
        last_index: The end of the follower's log.
        wall_ms: The follower's system clock.
        free_bytes: The follower's latest reading of free disk space.
        memory: Its latest reading of memory.
    """

    round: int
    incarnation: int
    success: bool
    match_index: int
    hint: int
    last_index: int
    wall_ms: int
    free_bytes: int | None = None
    memory: MemoryReading | None = None


class PreVote(Frame, frozen=True, tag="pre_vote"):
    """Asks whether the receiver would vote for the sender in `term`. Changes no state.

    `nonce` identifies the attempt.
    """

    nonce: int
    last_index: int
    last_term: int
    incarnation: int


class PreVoteResponse(Frame, frozen=True, tag="pre_vote_answer"):
    nonce: int
    granted: bool
    incarnation: int


class RequestVote(Frame, frozen=True, tag="request_vote"):
    """Requests a vote.

    `transfer` is the nonce of the `TimeoutNow` that caused the election, or 0. A nonce overrides leader stickiness.
    """

    last_index: int
    last_term: int
    incarnation: int
    transfer: int


class Vote(Frame, frozen=True, tag="vote"):
    granted: bool
    incarnation: int
    wall_ms: int


class TimeoutNow(Frame, frozen=True, tag="transfer"):
    """Leader to transfer target: campaign immediately. `last_index` is the end of the leader's log."""

    nonce: int
    last_index: int


class TransferRequest(Frame, frozen=True, tag="hand_over"):
    """Forwards an operator's request for a leadership transfer to the leader.

    Attributes:
        number: Identifies the request on the sender.
        target: The member that should lead, or None for any.
    """

    number: int
    target: str | None


class TransferFailure(Frame, frozen=True, tag="not_handed_over"):
    """The response to a failed `TransferRequest`. `final` is true if it was rejected, false if it did not complete."""

    number: int
    reason: str
    final: bool


class Propose(Frame, frozen=True, tag="propose"):
    """Forwards operations to the leader of exactly this term.

    Attributes:
        session: The random ID of the proposing process.
        floor: All lower sequence numbers of this session are resolved.
        operations: (sequence number, urgent, encoded operation), in ascending order.
    """

    session: int
    floor: int
    operations: list[tuple[int, bool, bytes]]


class ProposalRejection(Frame, frozen=True, tag="refused"):
    """These operations were not appended in `proposed_term`, and never will be.

    `exhausted` means that the cause is a lack of disk space or memory. The proposer then fails them with `reason`
    instead of retrying.
    """

    proposed_term: int
    session: int
    sequences: list[int]
    reason: str
    exhausted: bool = False


class ReadIndex(Frame, frozen=True, tag="read_index"):
    """Asks the leader for a read index. `number` identifies the request on the sender."""

    number: int


class ReadIndexResponse(Frame, frozen=True, tag="read_answer"):
    """The response to `ReadIndex`: the index to apply before reading, or 0 if the responder is not the leader."""

    number: int
    index: int


class Expulsion(Frame, frozen=True, tag="expelled"):
    """Leader to follower: the follower's disk has lost entries that it acknowledged in this term."""

    reason: str


class DivergenceReport(Frame, frozen=True, tag="diverged"):
    """Follower to leader: the follower's chain digest at `index` is `chain`, which differs from the leader's."""

    index: int
    chain: bytes


class InstallSnapshot(Frame, frozen=True, tag="install"):
    """Leader to follower: offers a snapshot, because the entries that the follower needs have been compacted.

    The response is `InstallProgress`, or `AppendResponse` if the follower does not need the snapshot.

    Attributes:
        transfer: Identifies the snapshot transfer.
        round: As in `AppendEntries`.
        index: The index of the snapshot's last entry.
        entry_term: The term of that entry.
        command: The command of that entry.
        meta: The snapshot's metadata, encoded by `storage.snapshot_format.encode_meta`.
        commit_index: The leader's commit index.
    """

    transfer: int
    round: int
    index: int
    entry_term: int
    command: bytes
    meta: bytes
    commit_index: int


class InstallChunk(Frame, frozen=True, tag="install_chunk"):
    """One chunk of a snapshot, numbered from 0. `records` encodes an array of (key, stored record)."""

    transfer: int
    number: int
    records: bytes
    last: bool


class InstallProgress(Frame, frozen=True, tag="install_progress"):
    """Follower to leader: the progress of a snapshot transfer.

    Attributes:
        received: The number of chunks stored, or -1 to abort the transfer.
        loaded: The number of records loaded into memory.
    """

    transfer: int
    received: int
    loaded: int


class HashReport(Frame, frozen=True, tag="content"):
    """Follower to leader: the content digest of the follower's snapshot at the checkpoint entry `index`."""

    index: int
    digest: bytes
    incarnation: int


class HashMismatch(Frame, frozen=True, tag="differs"):
    """Leader to follower: the follower's content digest at checkpoint `index` is not the majority's.

    `right` is the majority's digest, or empty if there is no majority.
    """

    index: int
    right: bytes


AnyFrame: TypeAlias = (
    AppendEntries
    | AppendResponse
    | PreVote
    | PreVoteResponse
    | RequestVote
    | Vote
    | TimeoutNow
    | TransferRequest
    | TransferFailure
    | Propose
    | ProposalRejection
    | ReadIndex
    | ReadIndexResponse
    | Expulsion
    | DivergenceReport
    | InstallSnapshot
    | InstallChunk
    | InstallProgress
    | HashReport
    | HashMismatch
)

# Look up the type by tag: msgspec analyzes a union on every call, which takes 20 times as long as the conversion.
_KINDS: dict[object, type[Frame]] = {str(kind.__struct_config__.tag): kind for kind in AnyFrame.__args__}

# These make no claim about this node's durable state, so they may be sent before the WAL is synced.
SENT_BEFORE_SYNC = frozenset({"append_entries", "pre_vote", "pre_vote_answer"})


class MalformedFrame(Exception):
    """A message has an unknown type or invalid fields. Its sender runs another version or is faulty."""


def encode(frame: AnyFrame) -> Message:
    """Convert a frame to the dict that the transport sends."""
    return cast(Message, msgspec.to_builtins(frame, builtin_types=(bytes,)))


def decode(message: Message) -> AnyFrame:
    """Validate a received dict and convert it to a frame. Raises MalformedFrame."""
    kind = _KINDS.get(message.get("type"))
    if kind is None:
        raise MalformedFrame(f"unknown message type {message.get('type')!r:.80}")
    try:
        return cast(AnyFrame, msgspec.convert(message, kind, builtin_types=(bytes,)))
    except msgspec.ValidationError as error:
        raise MalformedFrame(str(error)) from None
