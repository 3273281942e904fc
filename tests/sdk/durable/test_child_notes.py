"""What a replay learns about other jobs and when it forgets that, with the cases of the TypeScript SDK."""

import pytest

from runstate._operations.durable.history.store import Store
from runstate._operations.durable.other_jobs.inferred.child_notes import ChildNotes
from tests.sdk.support.fixtures import cases

TIMEOUT_SECONDS = 60
RECORDS = {
    "step": ("step", {}),
    "model": ("model", {}),
    "receipt": ("outcome", {"receives": 1}),
    "failure": ("outcome", {"failed": True}),
}


def time_out(notes, line):
    job = line["timeout"]
    call = notes.count(job)
    is_replayed = notes.find_timeout(job, call) is not None
    if is_replayed:
        notes.has_withheld = True
    else:
        notes.note_timeout(job, call, line.get("from", 0), line.get("to", 0))
    return {"replayed": is_replayed, "waits": notes.limit_timeout(job, call, TIMEOUT_SECONDS)}


def record(store, notes, what):
    if what != "failure":
        notes.has_withheld = False
        notes.end_trial()
    notes.write(ordered=False)
    if what == "finished step":
        start, _ = store.append("step", 0, {})
        store.append("outcome", 0, {}, ends=start.number)
        return
    kind, fields = RECORDS[what]
    store.append(kind, 0, {}, **fields)


def observe(store, notes, line):
    """Run a line of a script, and return everything that it can state."""
    if "timeout" in line:
        return time_out(notes, line)
    if "findOpen" in line:
        return {"seconds": notes.find_open(line["findOpen"], line.get("after", 0))}
    if "raises" in line:
        decision = notes.decide(line["raises"], is_early=line.get("isEarly", False))
        return {"decision": decision, "pastMessage": notes.forgets_past_message}
    if "stuck" in line:
        return {"restores": notes.restore()}
    if "open" in line:
        notes.note_open(line["open"], line.get("abandonedAfter", 0), line.get("after", 0))
    elif "ended" in line:
        notes.note_ended(line["ended"])
        notes.write(ordered=False)
        store.append("note", 0, {"child": line["ended"]})
    elif "deadline" in line:
        store.append("note", 0, line)
    elif "record" in line:
        record(store, notes, line["record"])
    bodies = [each.body for each in store.history.records_in(0) if each.kind == "note"]
    return {"notes": bodies, "lacksRoom": notes.lacks_room}


@pytest.mark.parametrize("case", cases("other-jobs", "scripts"), ids=lambda case: case["name"])
def test_notes_on_other_jobs(case, monkeypatch):
    monkeypatch.setattr(Store, "is_half_full", case.get("isHalfFull", False))
    monkeypatch.setattr(Store, "warn_of_plain_rule", lambda *_: None)  # which needs a job
    store = Store(None, 1, None, read_only=True)
    notes = ChildNotes(store, 0, "job")
    for line in case["script"]:
        if "pass" in line:
            notes = ChildNotes(store, 0, line["pass"])
        else:
            observed = observe(store, notes, line)
            assert {name: observed.get(name, stated) for name, stated in line.items()} == line
