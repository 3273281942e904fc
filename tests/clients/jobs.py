"""Compare the jobs that workers report with the cluster's view of the same tasks.

A worker prints {"began": job number, "attempt": attempt number, "by": its process}, with the task's "key" or its ID as
"task".
"""

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from chaos.harness.cluster import Node, Space
from tests.clients.lookups import events, process_of, row
from tests.clients.program import ClientProgram

ENDS = ("task.succeeded", "task.failed", "task.cancelled", "task.expired")

Life: TypeAlias = list[dict[str, Any]]  # the events of one task, oldest first
Lives: TypeAlias = Mapping[str, Life]  # by task ID


def said(programs: Iterable[ClientProgram], fact: str) -> list[dict[str, Any]]:
    """Return the output lines of all programs that contain this field."""
    return [line for program in programs for line in program.seen() if fact in line]


def lives(space: Space, node: Node, mailbox: str) -> Lives:
    """Return the events of each task in a queue."""
    mailbox_id = row(space, node, "mailboxes", mailbox)["id"]
    found: dict[str, Life] = {}
    for event in events(space, node, "task."):
        if event["payload"]["mailboxId"] == mailbox_id:
            found.setdefault(event["aggregate"]["id"], []).append(event)
    return found


def by_key(found: Lives) -> Lives:
    """Index task histories by key. The tasks must belong to one run, so that their keys are unique."""
    keyed = {life[0]["payload"]["taskKey"]: life for life in found.values()}
    assert len(keyed) == len(found), "a key was submitted twice"
    return keyed


def require_sound(found: Lives) -> None:
    """Check the event history of each task.

    A task is submitted once. Its attempts are numbered from 1 and do not overlap, and each ends with the holder that
    started it. There is exactly one final event, and a result is recorded only from the current holder.
    """
    for life in found.values():
        assert life[0]["type"] == "task.submitted", life
        assert [event["type"] for event in life if event["type"] in ENDS] == [life[-1]["type"]], life
        attempt, holder = 0, None
        for event in life[1:]:
            told = event["payload"]
            match event["type"]:
                case "task.started":
                    assert holder is None, life
                    attempt, holder = attempt + 1, told["holder"]
                    assert told["attempt"] == attempt, life
                case "task.lapsed" | "task.retried":
                    assert (told["attempt"], told["holder"]) == (attempt, holder), life
                    attempt, holder = attempt - ("undelivered" in told), None  # undelivered attempts do not count
                case "task.succeeded":
                    assert (told["attempt"], told["holder"]) == (attempt, holder), life
                case _:
                    assert event["type"] in ENDS, life


def require_told_truly(found: Lives, programs: Iterable[ClientProgram], dead: Iterable[ClientProgram] = ()) -> None:
    """Check that the attempts reported by workers match those that the cluster delivered.

    No attempt is reported twice. A crashed worker may have had no time to report its last ones.
    """
    ids = {life[0]["payload"]["taskKey"]: task_id for task_id, life in found.items()}
    given = {
        (task_id, event["payload"]["attempt"]): process_of(event["payload"]["holder"])
        for task_id, life in found.items()
        for event in life
        if event["type"] == "task.started"
    }
    lines = said(programs, "began")
    done = {(line.get("task") or ids[line["key"]], line["attempt"]): line["by"] for line in lines}
    assert len(done) == len(lines), "an attempt was started twice"
    assert done.items() <= given.items(), done.items() - given.items()
    untold = {process for attempt, process in given.items() if attempt not in done}
    assert untold <= {program.program.pid for program in dead}, untold


def require_result(life: Life, result: Mapping[str, Any]) -> None:
    """Check that the recorded result came from the task's final holder."""
    assert life[-1]["type"] == "task.succeeded", life
    told = life[-1]["payload"]
    assert (result["attempt"], result["by"]) == (told["attempt"], process_of(told["holder"])), (life, result)
