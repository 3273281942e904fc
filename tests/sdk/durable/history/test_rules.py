"""The rules of replay, with the cases that the TypeScript SDK is tested with."""

import json
from dataclasses import replace

import httpx2
import pytest

from runstate.durable.history import exceptions, store, upcast
from runstate.durable.history.rules import History, Record, Replay
from runstate.durable.step import step_key
from runstate.llm.adapters.recording.recorded_form import EarlierRequests, identify, replayed_headers, secrets_of
from runstate.llm.adapters.recording.replay import without_stale_thinking
from tests.sdk.support.fixtures import cases


def each(name):
    return pytest.mark.parametrize("case", cases("durable", name), ids=lambda case: case.get("name"))


def records_of(case):
    return [Record(**{"parent": 0, "body": {}, **fields}) for fields in case["records"]]


def number(record):
    return record and record.number


def observe(replay, records, line, matches):
    """Run a line of a script, and return everything that it can state."""
    if "request" in line:
        request, conversation, tools, *second = line["request"]
        matches.append(match := replay.match_request(request, [conversation, *second], tools))
        flags = {"guessed": match.guessed, "note": match.note, "restart": match.restart}
        return {"request": line["request"], "record": number(match.record)} | {k: v for k, v in flags.items() if v}
    if "call" in line:
        key, start, outcome = replay.match_call(line["call"])
        return {"call": line["call"], "key": key, "start": number(start), "outcome": number(outcome)}
    state = {
        "awaited": number(replay.awaited),
        "stuck": list(map(number, replay.to_discard_if_stuck())),
        "nextStart": number(replay.next_start(number(replay.awaited) or 0)),
        "mayReturn": [record.number for record in records if replay.is_next(record)],
        "live": replay.is_next(None),
    }
    return {name: state[name] for name in line}


@each("replays")
def test_replay(case):
    records, matches = records_of(case), []
    replay = Replay(history := History(records), 0)
    for line in case["script"]:
        if "routine" in line:
            replay = Replay(history, line["routine"])
        elif "returned" in line:
            replay.note_returned(records[line["returned"] - 1])
        elif "failed" in line:
            replay.note_failed(matches[-1])
        else:
            assert observe(replay, records, line, matches) == line


@each("versions")
def test_version_of_a_job(case):
    assert History(records_of(case)).versions(case["task"], case["worker"]) == (case["own"], case["runs"])


@each("failures")
def test_a_failure_discards(case):
    discarded = History(records_of(case)).to_discard(case["routine"], unanswered=case["unanswered"])
    assert list(map(number, discarded)) == case["discarded"]


@each("requests")
def test_hashes_of_a_request_never_change(case):
    earlier = EarlierRequests()
    for _ in range(3):  # a repetition reuses the messages, and the next one also the state of the hashes
        body = earlier.parser.parse(json.dumps(case["body"]).encode())
        identity = identify(case["api"], case["path"], body, earlier)
        first, second = identity.conversations
        assert [identity.request, first, list(identity.conversation.tools), second] == case["identity"]


@each("changes")
def test_second_hash_of_a_conversation(case):
    before, after = (identify(case["api"], *case[side]).conversations[1] for side in ("before", "after"))
    assert (before == after) is case["same"]


@each("delays")
def test_a_replay_shortens_only_a_delay_that_clients_wait_out(case):
    added = {} if case["retryAfterMs"] is None else {"retry-after-ms": case["retryAfterMs"]}
    assert replayed_headers(case["status"], case["headers"]) == case["headers"] | added


@each("thinking")
def test_drop_block_is_added_only_where_it_applies(case):
    body = {"model": "claude-sonnet-5-5", **({"thinking": case["before"]} if case["before"] else {})}
    request = httpx2.Request("POST", "https://api.anthropic.com/v1/messages", json=body)
    changed = without_stale_thinking(httpx2, request, b"The block is bound to a different conversation.")
    assert (changed and json.loads(changed.content)) == (case["after"] and body | {"thinking": case["after"]})


@pytest.mark.parametrize(("text", "body"), cases("durable", "bodies"))
def test_reads_a_stored_body(text, body):
    assert store.decode_body(text) == body


@each("keys")
def test_key_of_a_started_step_never_changes(case):
    assert step_key(case["history"], Record(case["number"], "step", 0, case["body"])) == case["key"]


@pytest.mark.parametrize("case", cases("upcast", "histories"), ids=lambda case: case["name"])
def test_upcasts_a_history(case):
    stored = records_of(case)
    records, origin = upcast.read(stored, case.get("imported", ()))
    expected = [replace(each, body=case["bodies"].get(str(each.number), each.body)) for each in stored]
    assert list(map(vars, records)) == list(map(vars, expected))
    assert case["origin"] == {
        "format": origin.format,
        "lastOldRecord": origin.last_old_record,
        "jobIds": sorted(origin.job_ids),
    }


@each("credentials")
def test_only_a_credential_is_a_secret(case):
    request = httpx2.Request("POST", "http://provider.test", headers={case["name"]: "order-2027-0017"})
    assert bool(secrets_of(request)) == case["isSecret"]


def test_the_headers_that_a_signature_names_are_no_secrets():
    signature = "AWS4-HMAC-SHA256 Credential=AKIAEXAMPLE, SignedHeaders=host;x-amz-date, Signature=0123456789"
    secrets = secrets_of(httpx2.Request("POST", "http://provider.test", headers={"authorization": signature}))
    assert secrets == {"AWS4-HMAC-SHA256", "Credential=AKIAEXAMPLE", "Signature=0123456789"}


def test_an_error_keeps_its_tuples_names_and_numbers_but_no_secret():
    error = KeyError(("order", 17))
    error.notes = ({"role": "exit", "quoted": ["key 12345678", ()]},)
    error.customer = {"customer": 12345678}
    stored = json.dumps(exceptions.describe(error, ["12345678", "customer"]))
    rebuilt = exceptions.rebuild(json.loads(stored))
    assert rebuilt.args == (("order", 17),)
    assert vars(rebuilt) == {"notes": ({"role": "exit", "quoted": ["key [redacted]", ()]},), "customer": error.customer}
