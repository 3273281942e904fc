"""WAL records: round trips, and the error for a record that this release cannot decode."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.wal.records import (
    Record,
    SegmentHeader,
    WalError,
    WalIdentity,
    WalState,
    decode_record,
    encode_record,
)

NUMBER = st.integers(0, 2**63 - 1)
ENTRY = st.tuples(st.binary(max_size=50), NUMBER, NUMBER)


@given(
    state=st.builds(WalState, NUMBER, st.one_of(st.none(), st.text()), NUMBER, NUMBER, NUMBER, NUMBER),
    entries=st.lists(ENTRY, max_size=3),
    mark=st.one_of(st.none(), st.builds(InstallMark, NUMBER, NUMBER, st.binary(), st.binary(), st.text())),
    genesis=st.one_of(st.none(), st.binary()),
)
def test_record_round_trips(
    state: WalState, entries: list[tuple[bytes, int, int]], mark: InstallMark | None, genesis: bytes | None
) -> None:
    head = SegmentHeader(3, 17, WalIdentity("c", "n", 5), genesis)
    for record in (Record(state, entries, True, mark, head), Record(state, entries, False, None)):
        assert decode_record(encode_record(record)) == record


@pytest.mark.parametrize("data", [b"", b"\xc1", msgspec.msgpack.encode([1, 2]), msgspec.msgpack.encode({"a": 1})])
def test_reports_an_undecodable_record(data: bytes) -> None:
    with pytest.raises(WalError, match=r"failed to decode .* start the release that wrote it"):
        decode_record(data)
