"""Rollback detection rejects an old copy of a data directory, and never the original."""

from pathlib import Path

import pytest

from runstate_cluster.storage.data_directory import BOOT_HISTORY_MAX, DataDirectoryError, open_data_directory
from runstate_cluster.transport.handshake import PROTOCOL, PeerInfo, read_hello
from runstate_cluster.transport.rollback_detection import PEERS_FILE, PROMISES, BootHistory

pytestmark = pytest.mark.slow


def info(life: int, lives: tuple[int, ...], term: int = 1, incarnation: int = 7, node_id: str = "n2") -> PeerInfo:
    return PeerInfo(PROTOCOL, "c", node_id, incarnation, 1, 1, "http://x", None, life, lives, term)


def lives(count: int, start: int = 1) -> tuple[int, ...]:
    """Return the original disk's boot IDs, up to this boot."""
    return tuple(range(start, count + 1))


@pytest.mark.parametrize(
    "later",
    [
        info(3, lives(3)),  # the same boot, reconnecting
        info(4, lives(4)),
        info(100, lives(100, start=3)),  # the last seen boot is the oldest one reported
        info(100, lives(100, start=50)),  # too many boots since then to check
        info(1, (99,), incarnation=8),  # another disk
        info(1, (99,), node_id="n3"),
        info(0, ()),  # no boot history
    ],
)
def test_accepts_later_boots_and_other_disks(later: PeerInfo) -> None:
    known = BootHistory()
    known.record_boot(info(3, lives(3)))
    assert known.detect_rollback(later) is None


@pytest.mark.parametrize(
    "copy",
    [
        info(2, lives(2)),  # fewer boots
        info(3, (*lives(2), 77)),  # as many boots, but the last one differs
        info(9, (*lives(2), *range(77, 84))),  # more boots, as after a restart loop
    ],
)
def test_detects_rollback_to_before_last_seen_boot(copy: PeerInfo) -> None:
    known = BootHistory()
    known.record_boot(info(3, lives(3)))
    reason = known.detect_rollback(copy)
    assert reason is not None
    assert "the data directory of n2 was rolled back to an older copy from before boot 3" in reason


def test_boot_history_survives_a_restart(tmp_path: Path) -> None:
    BootHistory(tmp_path).record_boot(info(3, lives(3)))
    again = BootHistory(tmp_path)
    assert again.detect_rollback(info(4, (*lives(2), 77, 78))) is not None
    assert again.detect_rollback(info(4, lives(4))) is None


def test_corrupt_boot_history_is_discarded_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / PEERS_FILE).write_bytes(b'{"n2":')
    assert BootHistory(tmp_path).detect_rollback(info(2, lives(2))) is None
    assert "discarding the peers' boot history" in caplog.text


def test_flipped_bit_in_the_boot_history_reports_no_rollback(tmp_path: Path) -> None:
    """A node reported as rolled back never starts again, so a corrupt boot record must not cause a report."""
    BootHistory(tmp_path).record_boot(info(5, lives(5), term=9))
    whole = (tmp_path / PEERS_FILE).read_bytes()
    assert BootHistory(tmp_path).detect_rollback(info(4, lives(4), term=9)) is not None
    for bit in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        (tmp_path / PEERS_FILE).write_bytes(damaged)
        assert BootHistory(tmp_path).detect_rollback(info(6, lives(6), term=9)) is None, bit


def test_reads_a_boot_history_without_a_checksum(tmp_path: Path) -> None:
    BootHistory(tmp_path).record_boot(info(5, lives(5)))
    file = tmp_path / PEERS_FILE
    file.write_bytes(file.read_bytes().partition(b"\n")[0])
    assert BootHistory(tmp_path).detect_rollback(info(4, lives(4))) is not None


@pytest.mark.parametrize("kind", sorted(PROMISES))
def test_detects_rollback_to_an_earlier_term(kind: str) -> None:
    known = BootHistory()
    known.record_boot(info(3, lives(3), term=4))
    known.record_term(info(3, lives(3), term=4), {"type": kind, "term": 5})
    assert known.detect_rollback(info(4, lives(4), term=5)) is None
    assert "an older copy (from term 5 to 4)" in str(known.detect_rollback(info(4, lives(4), term=4)))


def test_old_disks_term_does_not_apply_to_a_new_disk() -> None:
    """If the old machine vanished silently, its connection may close only after the new one has connected."""
    known, old, new = BootHistory(), info(3, lives(3), term=4), info(1, (99,), term=1, incarnation=8)
    known.record_boot(old)
    known.record_boot(new)
    known.record_term(old, {"type": "appended", "term": 5})
    assert known.detect_rollback(info(2, (99, 100), term=1, incarnation=8)) is None


def test_handshake_carries_the_current_durable_term() -> None:
    term = [3]
    known = BootHistory(term=lambda: term[0])
    me = info(3, lives(3), term=0)
    assert read_hello(known.hello(me)).term == 3
    term[0] = 4
    assert read_hello(known.hello(me)) == info(3, lives(3), term=4)


def test_directory_records_a_bounded_boot_history(tmp_path: Path) -> None:
    told = []
    for _ in range(BOOT_HISTORY_MAX + 3):
        directory = open_data_directory(tmp_path, "n2")
        told.append(directory.record_boot())
        directory.close()
    assert [life for life, _ in told] == list(range(1, BOOT_HISTORY_MAX + 4))
    ids = [ids[-1] for _, ids in told]
    assert len(set(ids)) == len(ids)
    assert list(told[-1][1]) == ids[-BOOT_HISTORY_MAX:]


def test_rolled_back_directory_cannot_start_again(tmp_path: Path) -> None:
    directory = open_data_directory(tmp_path, "n2")
    end = BootHistory(condemn=directory.condemn).on_rejected("n1", "it is an older copy")
    assert end == "n1 refused this node: it is an older copy"
    directory.close()
    with pytest.raises(DataDirectoryError, match="is permanently disabled: n1 reported: it is an older copy"):
        open_data_directory(tmp_path, "n2")
