"""The benchmark part `streams` runs with small sizes, counts all delay, and fails if a reader has the wrong text."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ops.bench.framework.rounds import Bench
from ops.bench.jobs.programs.answers import Answer, Reader
from ops.bench.jobs.workload import WrongResult
from ops.bench.streams import part
from tests.ops.bench.test_parts import require

ANSWER = Answer(run=0, number=7, tokens=100, token_characters=5, offset_seconds=0.0, provider_url="")
TEXT = ANSWER.text()


def quick(section, sizes=part.QUICK):
    return part.SECTIONS[section](Bench(quick=True, control=lambda: 1.0), sizes)


def reader_of(*pieces):
    reader = Reader(ANSWER)
    for piece in pieces:
        reader.apply(*piece)
    return reader


@pytest.mark.parametrize("section", ["mock", "worker"])
def test_answers_reach_their_readers_on_both_systems(section):
    pytest.importorskip("dbos")
    require("initdb")
    assert [figure.value > 0 for figure in quick(section) if figure.label == "p99"] == [True, True]


def test_the_cost_of_pieces_is_measured():
    assert [figure.value > 0 for figure in quick("cost")] == [True, True, True]


def test_the_cost_of_a_token_is_compared_with_the_client_alone():
    [figure] = quick("tokens")
    assert figure.ratio(figure.peers[0]) > 0


def test_waiting_jobs_keep_their_text_through_a_restart():
    assert quick("waiting")[0].value > 0


def test_stopped_readers_get_their_text_later():
    assert [figure.ratio(figure.peers[0]) > 0 for figure in quick("length")[:3]] == [True, True, True]


@pytest.mark.parametrize("failure", [{"p99_ms": 1_001}, {"late_starts": 1}])
def test_a_ladder_ends_for_each_system_at_its_first_failure(monkeypatch, failure):
    def failing_at(load):
        def hold(count, seconds, over_http):
            return {"p99_ms": 200, "late_starts": 0} | (failure if count == load else {})

        return lambda: nullcontext(SimpleNamespace(hold=hold))

    monkeypatch.setattr(part, "_note_versions", lambda bench: None)
    monkeypatch.setattr(part, "_SYSTEMS", {"runstate": failing_at(500), "DBOS, one server": failing_at(200)})
    answers = quick("worker", replace(part.QUICK, worker_loads=(100, 200, 300, 500, 750)))[0]
    assert (answers.value, answers.peers[0].values, answers.verdict(answers.peers[0])) == (300, [100], "better")


def test_a_token_that_was_due_in_the_window_counts_however_late_it_arrives():
    reader = reader_of(("a", TEXT[:255], False, 11.1), ("a", TEXT[255:], False, 20.0))
    assert reader.delays(began=10.0, opens=10.99, closes=11.03) == pytest.approx([0.1, 8.98])


def test_a_repeated_call_is_exact_once_its_first_part_is_reset():
    reader_of(("a", TEXT[:50], False, 1.0), ("a", "", True, 2.0), ("b", TEXT, False, 3.0)).check()


@pytest.mark.parametrize(
    "parts",
    [{}, {"a": TEXT[5:]}, {"a": TEXT + TEXT[-5:]}, {"a": ANSWER._replace(number=8).text()}, {"a": "x", "b": TEXT}],
)
def test_other_text_fails_the_measurement(parts):
    with pytest.raises(WrongResult):
        reader_of(*((name, text, False, 1.0) for name, text in parts.items())).check()
