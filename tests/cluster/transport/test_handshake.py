"""The peer handshake: which peers are accepted, and the reasons for rejections."""

import msgspec
import pytest

from runstate_cluster.transport.handshake import (
    HandshakeError,
    PeerInfo,
    check_hello,
    hello_frame,
    read_hello,
    refusal_frame,
    refusal_reason,
)

ME = PeerInfo(1, "cluster-a", "n1", 11, 1, 1, "http://127.0.0.1:7070", 1234)
OTHER = PeerInfo(1, "cluster-a", "n2", 2**63 - 1, 1, 1, "http://127.0.0.1:7071", None)


def _judge(info: PeerInfo, certified: set[str] | None = None) -> PeerInfo:
    return check_hello(hello_frame(info), ME, {"n2", "n3"}, certified)


def test_a_member_of_this_cluster_is_accepted() -> None:
    assert _judge(OTHER) == OTHER
    assert _judge(OTHER, {"n2"}) == OTHER


def test_accepts_peers_of_other_releases() -> None:
    info = msgspec.structs.replace(OTHER, feature_level=7, incarnation=5, format=9, release="2.0")
    assert _judge(info) == info
    assert check_hello([*hello_frame(info), "said by a later release"], ME, {"n2"}) == info
    assert check_hello(hello_frame(OTHER)[:9], ME, {"n2"}) == OTHER  # an older release sends fewer fields


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (
            {"cluster_id": "cluster-b"},
            r"n2 belongs to cluster cluster-b, but n1 belongs to cluster-a: check the addresses",
        ),
        ({"node_id": "n1"}, r"duplicate node ID n1"),
        ({"node_id": "n9"}, r"unexpected peer n9 at n1 \(expected: n2, n3\)"),
        ({"protocol": 2}, r"uses protocol 2, but this node uses 1"),
    ],
)
def test_a_mismatch_is_refused_with_a_reason(change: dict[str, object], reason: str) -> None:
    with pytest.raises(HandshakeError, match=reason):
        _judge(msgspec.structs.replace(OTHER, **change))


@pytest.mark.parametrize("field", ["cluster_id", "node_id", "http_url", "release"])
@pytest.mark.parametrize("text", ["x" * 3_000, "a\nb", "\x1b[31m", "http://x\r\nSet-Cookie: a"])
def test_rejects_unprintable_or_long_text_without_echoing_it(field: str, text: str) -> None:
    with pytest.raises(HandshakeError, match=r"^malformed handshake: the .* must be at most \d+ printable characters$"):
        _judge(msgspec.structs.replace(OTHER, **{field: text}))


def test_rejection_reason_is_sanitized_and_truncated() -> None:
    reason = refusal_reason(refusal_frame("no\nCRITICAL yes\x1b" + "x" * 3_000))
    assert reason is not None
    assert reason.startswith("no?CRITICAL yes?xxx")
    assert len(reason) == 500


def test_node_id_must_match_the_certificate() -> None:
    with pytest.raises(HandshakeError, match="claims to be n2, but its certificate is issued to: n3"):
        _judge(OTHER, {"n3"})
    with pytest.raises(HandshakeError, match="is issued to: none"):
        _judge(OTHER, set())


@pytest.mark.parametrize(
    "frame",
    [
        None,
        7,
        {"type": "append_entries"},
        [],
        ["hello"],
        ["bye", 1],
        ["hello", 1],
        ["hello", 1, "cluster-a", "n2", "11", 1, 1, "http://x", None],
        ["hello", 1, "cluster-a", "n2", 11, 1, 1, b"http://x", None],
        ["hello", 1, "cluster-a", "n2", True, 1, 1, "http://x", None],
        ["hello", "1" * 1000],
    ],
    ids=lambda frame: repr(frame)[:40],
)
def test_rejects_a_malformed_handshake(frame: object) -> None:
    with pytest.raises(HandshakeError):
        read_hello(frame)


def test_ignores_extra_fields_of_a_later_release() -> None:
    assert read_hello([*hello_frame(OTHER), "something new"]) == OTHER


def test_rejection_frame_round_trips_and_is_bounded() -> None:
    assert refusal_reason(refusal_frame("because")) == "because"
    assert len(refusal_reason(refusal_frame("x" * 9999)) or "") == 500
    for frame in (None, [], ["refused"], ["refused", 1], {"refused": "x"}, "refused"):
        assert refusal_reason(frame) is None


@pytest.mark.parametrize(
    ("change", "accepted"),
    [
        ({}, True),  # the same process, reconnecting
        ({"life": 6, "lives": (4, 5, 6)}, False),
        ({"life": 6, "lives": (4, 5, 6), "incarnation": 99}, True),  # another disk
    ],
)
def test_a_second_process_of_a_disk_is_refused_while_the_first_is_connected(
    change: dict[str, object], accepted: bool
) -> None:
    present = msgspec.structs.replace(OTHER, life=5, lives=(4, 5))
    frame = hello_frame(msgspec.structs.replace(present, **change))
    assert check_hello(frame, ME, {OTHER.node_id})
    if accepted:
        assert check_hello(frame, ME, {OTHER.node_id}, connected=lambda node_id: present)
        return
    with pytest.raises(HandshakeError, match="is already connected, and a second process has the same incarnation"):
        check_hello(frame, ME, {OTHER.node_id}, connected=lambda node_id: present)
