"""`runstate events`."""

import json

from tests.api.support.cli_space import LEASE_SECONDS, Space


def test_lists_the_latest_events_oldest_first(space: Space) -> None:
    for number in range(4):
        space.scope(f"r{number}")
    lines = space.run("events", "--limit", "2").out.splitlines()
    assert [line.split()[1:] for line in lines[1:]] == [["scope.created", "r2"], ["scope.created", "r3"]]
    told = json.loads(space.run("events", "--json").out)
    assert [event["payload"]["name"] for event in told] == ["r0", "r1", "r2", "r3"]


def test_filters_by_run_type_and_subject(space: Space) -> None:
    run, other, queue = space.scope("a"), space.scope("b"), space.queue()
    tasks = [space.submit(scope_id, queue) for scope_id in (run, other)]

    def found(*flags: str) -> list[str]:
        return [event["aggregate"]["id"] for event in json.loads(space.run("events", "--json", *flags).out)]

    assert found("--types", "task.*") == tasks
    assert found("--types", "task.submitted", "--run", "b") == [tasks[1]]
    assert found("--about", f"task:{tasks[0]}") == [tasks[0]]


def test_takeover_shows_both_holders(space: Space) -> None:
    run = space.scope()
    space.claim(run, "file", "ann")
    space.server.advance(LEASE_SECONDS + 30)
    space.claim(run, "file", "bob")
    (line,) = space.run("events", "--kind", "takeover").out.splitlines()[1:]
    assert line.split()[1:3] == ["claim.acquired", "file"]
    assert "holder=bob" in line
    assert "previousHolder=ann" in line


def test_misspelt_type_gets_a_suggestion(space: Space) -> None:
    shown = space.run("events", "--types", "claim.aquired")
    assert shown.status == 0
    assert shown.err.splitlines()[0] == ("runstate: unknown event type 'claim.aquired'; did you mean claim.acquired?")
    assert "unknown event type" not in space.run("events", "--types", "claim.*,task.failed").err


def test_money_is_shown_in_major_units(space: Space) -> None:
    budget = space.do("PUT", "/budgets/by-name/llm", {"currency": "USD", "scale": 2, "limitMinor": "5000"})["id"]
    space.do("POST", f"/budgets/{budget}/reserve", {"scopeId": space.scope(), "holder": "w", "amount": "0.20"})
    shown = space.run("events", "--types", "budget.reserved").out
    assert "amount=0.20" in shown
    assert "Minor" not in shown


def test_reports_when_no_event_matches(space: Space) -> None:
    assert space.run("events", "--types", "task.failed").err == "no matching events found in the retention period\n"


def test_says_when_a_task_or_run_has_lost_events(space: Space) -> None:
    queue = space.queue()
    old = space.submit(space.scope("old"), queue)
    space.server.advance("8d")
    new = space.submit(space.scope("new"), queue)
    for run, task in (("old", old), ("new", new)):
        shown = [space.run("events", "--run", run).err, space.run("events", "--about", f"task:{task}").err]
        shown.append(space.run("explain", task).out)
        assert ["older events are no longer retained" in text for text in shown] == [run == "old"] * 3


def test_application_events_are_marked_and_their_data_is_inert(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    task, work = space.submit(run, queue), space.admit(run, queue)
    body = {"scopeId": run, "messageId": work["messageId"], "token": work["token"]}
    space.do("POST", "/events", body | {"type": "error", "payload": {"name": "a\n\x1b[2J\x9b\u202e"}})
    data = '{"name": "a\\n\\u001b[2J\ufffd\ufffd"}'
    shown = space.run("events", "--types", "error")
    (line,) = shown.out.splitlines()[1:]
    assert (line.split()[1:3], line.endswith(data), shown.err) == (["[app]", "error"], True, "")
    assert f" ago:\n  error {data}\n" in space.run("explain", task).out
    assert "did you mean task.*?" in space.run("events", "--types", "task").err
