"""What is to be looked at, and when."""

from runstate._runtime.deadline_heap import SPARE, Agenda


def test_the_earliest_comes_first_and_each_has_one_time() -> None:
    agenda = Agenda[str]()
    agenda.put("a", 3.0)
    agenda.put("b", 2.0)
    assert agenda.first() == (2.0, "b")
    agenda.put("b", 4.0)
    assert agenda.first() == (3.0, "a")
    agenda.take_off("a")
    agenda.take_off("a")
    assert (agenda.first(), list(agenda), "a" in agenda) == ((4.0, "b"), ["b"], False)
    agenda.take_off("b")
    assert (agenda.first(), len(agenda)) == (None, 0)


def test_what_is_taken_off_long_before_its_time_takes_no_room() -> None:
    agenda = Agenda[int]()
    agenda.put(-1, 1.0)
    for number in range(1000):
        agenda.put(number, 3600.0)
        agenda.put(-1, 2.0 + number)
        agenda.take_off(number)
    assert len(agenda._entries) <= 2 + SPARE
    assert agenda.first() == (1001.0, -1)
