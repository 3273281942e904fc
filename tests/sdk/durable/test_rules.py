"""The rules of replay, with the cases that the TypeScript SDK is tested with."""

import pytest

from runstate._operations.durable import store
from runstate._operations.durable.rules import History, Record, Replay
from runstate.llm.adapters.replay import identify
from tests.sdk.support.fixtures import cases


def each(name):
    return pytest.mark.parametrize("case", cases("durable", name), ids=lambda case: case.get("name"))


def records_of(case):
    return [Record(**{"parent": 0, "body": {}, **fields}) for fields in case["records"]]


def number(record):
    return record and record.number


def observe(replay, records, line):
    """Run a line of a script, and return everything that it can state."""
    if "request" in line:
        match = replay.match_request(*line["request"])
        flags = {"guessed": match.guessed, "note": match.note and match.note["ambiguous"], "restart": match.restart}
        return {"request": line["request"], "record": number(match.record)} | {k: v for k, v in flags.items() if v}
    if "call" in line:
        key, start, outcome = replay.match_call(line["call"])
        return {"call": line["call"], "key": key, "start": number(start), "outcome": number(outcome)}
    state = {
        "awaited": number(replay.awaited),
        "stuck": list(map(number, replay.to_discard_if_stuck())),
        "nextStart": number(replay.next_start()),
        "mayReturn": [record.number for record in records if replay.is_next(record)],
        "live": replay.is_next(None),
    }
    return {name: state[name] for name in line}


@each("replays")
def test_replay(case):
    records = records_of(case)
    replay = Replay(history := History(records), 0)
    for line in case["script"]:
        if "scope" in line:
            replay = Replay(history, line["scope"])
        elif "returned" in line:
            replay.note_returned(records[line["returned"] - 1])
        else:
            assert observe(replay, records, line) == line


@each("failures")
def test_a_failure_discards(case):
    discarded = History(records_of(case)).to_discard(case["scope"], unanswered=case["unanswered"])
    assert list(map(number, discarded)) == case["discarded"]


@each("requests")
def test_hashes_of_a_request_never_change(case):
    assert list(identify(case["api"], case["path"], case["body"])) == case["identity"]


@pytest.mark.parametrize(("text", "body"), cases("durable", "bodies"))
def test_reads_a_stored_body(text, body):
    assert store._decode(text) == body
