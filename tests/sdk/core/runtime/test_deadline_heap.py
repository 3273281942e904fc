"""Ordering, rescheduling and compaction in the deadline heap."""

from runstate._core.session.lease_renewer import STALE_ENTRIES_SLACK, DeadlineHeap


def test_earliest_deadline_comes_first_and_put_reschedules() -> None:
    agenda = DeadlineHeap[str]()
    agenda.put("a", 3.0)
    agenda.put("b", 2.0)
    assert agenda.first() == (2.0, "b")
    agenda.put("b", 4.0)
    assert agenda.first() == (3.0, "a")
    agenda.discard("a")
    agenda.discard("a")
    assert (agenda.first(), list(agenda), "a" in agenda) == ((4.0, "b"), ["b"], False)
    agenda.discard("b")
    assert (agenda.first(), len(agenda)) == (None, 0)


def test_discarded_entries_are_compacted() -> None:
    agenda = DeadlineHeap[int]()
    agenda.put(-1, 1.0)
    for number in range(1000):
        agenda.put(number, 3600.0)
        agenda.put(-1, 2.0 + number)
        agenda.discard(number)
    assert len(agenda._entries) <= 2 + STALE_ENTRIES_SLACK
    assert agenda.first() == (1001.0, -1)
