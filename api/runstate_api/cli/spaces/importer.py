"""What each line of an exported space becomes in another cluster: ordinary calls of its API, made so that a repeat does
nothing twice.

What was finished is finished again: it is put there, taken and handed back as it was. That works while nothing else is
in its mailbox, which is why such lines come first (`api.portable_space`) and nobody else may work in the space.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from api.cli.calls import RefusedByCluster
from api.cli.space_calls import Calls
from api.cli.space_unnoted import Unnoted
from statemachine import amounts

LEASE_SECONDS = 5  # of what is finished again: for so long a repeat waits after an interruption
AGAIN_SECONDS = 0.2
WAITED_SECONDS = 60.0
HOLDER = {"holder": "import", "holderSession": "import", "leaseSeconds": LEASE_SECONDS}
FINISHED = ("SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED")
ATTEMPTS = 1000  # until the settings of a mailbox are made: an interrupted import counts as one
RUN = "import-of-a-space"

TOO_LATE = ("DEADLINE_EXCEEDED", "SCOPE_CANCELLED")

Line = dict[str, Any]


class TooLateError(Exception):
    """The deadline of what the line tells, or of the run that it is in, has passed."""


class Maker:
    """ids: what the ids of the old cluster have become; None for what came too late."""

    def __init__(self, calls: Calls, ids: dict[str, str | None]) -> None:
        self._call = calls.call
        self._ids = ids
        self._unnoted = Unnoted(calls, ids, RUN)
        self.types: dict[str, Callable[[Line], str | None]] = {
            "quota": lambda line: self._create("/allowances", line),
            "pool": lambda line: self._create("/permits", line),
            "budget": self._budget,
            "mailbox": lambda line: self._create("/mailboxes", line, maxAttempts=ATTEMPTS),
            "run": self._run,
            "workLimit": lambda line: self._create("/work-limits", line),
            "once": self._once,
            "task": self._task,
            "message": self._message,
            "mailboxSettings": self._mailbox_settings,
            "timer": self._timer,
        }

    def make(self, line: Line) -> str | None:
        """Make what the line tells; its id here. Raises TooLateError, KeyError for what it lacks, and as `Calls`."""
        moved = {name: self._ids[line[name]] for name in ("scopeId", "parentId", "mailboxId") if name in line}
        if None in moved.values():
            raise TooLateError
        try:
            return self.types[line["type"]](line | moved)
        except RefusedByCluster as refused:
            if refused.code in TOO_LATE:
                raise TooLateError from None
            raise

    def _create(self, path: str, line: Line, **changes: object) -> str:
        return str(self._call("POST", path, _fields(line | changes, "id"), line)["id"])

    def _budget(self, line: Line) -> str:
        id_ = self._create("/budgets", line, spentMinor=None, spent=None)
        budget, scale = self._call("GET", f"/budgets/{id_}"), line["scale"]
        left = _spent(line) - _spent(budget)
        if left > 0:
            reserve: Line = {"amountMinor": str(amounts.round_up(left))}
            settle = reserve
            if "spent" in line:  # a fraction of a minor unit, or an overdraft
                reserve, settle = {"amount": "0"}, {"amount": amounts.text(left, scale), "final": True}
            reserve = {"scopeId": self._own_run(), "holder": "import", **reserve}
            held = self._call("POST", f"/budgets/{id_}/reserve", reserve, line)["reservationId"]
            self._call("POST", f"/budgets/{id_}/settle", {"reservationId": held, **settle, "workKey": "import"})
        return id_

    def _own_run(self) -> str:
        """In which the import itself does things. The same again after an interruption."""
        return str(self._call("PUT", f"/runs/{RUN}", {})["id"])

    def end(self) -> None:
        """All lines are made."""
        self._call("POST", f"/scopes/{self._own_run()}/complete", {})

    def _run(self, line: Line) -> str:
        if line["shared"]:
            body = {"deadline": line["deadline"]} if "deadline" in line else {}
            return str(self._call("PUT", f"/runs/{quote(line['name'], safe='')}", body)["id"])
        return self._unnoted.take("run") or self._create("/scopes", line, shared=None)

    def _once(self, line: Line) -> None:
        key = {"scopeId": line["scopeId"], "key": line["key"]}
        acquire = key | HOLDER | _given(line, "fingerprint")
        held = _until(lambda: _unless_held(self._call("POST", "/once/acquire", acquire)))
        if held["state"] == "ACQUIRED":
            key["token"] = held["token"]
            if line["state"] == "DONE":
                self._call("POST", "/once/complete", key | {"result": line["result"]})
            else:
                self._call("POST", "/once/fail", key | {"error": line["error"] or "", "maxAttempts": 1})

    # ------------------------------------------------------------------ tasks and messages

    def _task(self, line: Line) -> str:
        submit = _given(line, "scopeId", "mailboxId", "taskKey", "priority")
        if line["state"] not in FINISHED:
            submit |= _given(line, "deadline", "requirements", "workLimit") | {"input": line["payload"]} | _delay(line)
            return str(self._call("POST", "/tasks", submit)["taskId"])
        task = self._call("POST", "/tasks", submit | {"requirements": {}})
        id_ = str(task["taskId"])
        if task["state"] in FINISHED:
            return id_
        if line["state"] in ("CANCELLED", "EXPIRED"):
            self._call("POST", f"/tasks/{id_}/cancel", {"reason": f"{line['state'].lower()} before the import"})
            return id_
        take = _given(line, "scopeId", "mailboxId") | HOLDER | {"includeDescendants": False}
        taken = _until(lambda: self._call("POST", "/tasks/admit", take))
        self._settle(taken["messageId"], taken["token"], line)
        return id_

    def _message(self, line: Line) -> str:
        path = f"/mailboxes/{line['mailboxId']}"
        send = _given(line, "scopeId", "payload", "priority") | {"workKey": line.get("workKey", f"import:{line['id']}")}
        if line["state"] != "DEAD":
            return str(
                self._call("POST", f"{path}/messages", send | _given(line, "deadline") | _delay(line))["messageId"]
            )
        sent = self._call("POST", f"{path}/messages", send)
        if sent["state"] != "DEAD":
            take = _given(line, "scopeId") | HOLDER | {"includeDescendants": False}
            taken = _until(lambda: self._call("POST", f"{path}/recv", take))
            self._settle(taken["message"]["id"], taken["token"], line)
        return str(sent["messageId"])

    def _settle(self, message_id: str, token: str, line: Line) -> None:
        """Hand back what was finished, as it was."""
        if line["state"] == "SUCCEEDED":
            body = {"token": token, "result": {"payload": line.get("outcome")}}
            self._call("POST", f"/messages/{message_id}/complete", body)
        else:
            self._call(
                "POST", f"/messages/{message_id}/nack", {"token": token, "retry": False, "error": line.get("error")}
            )

    def _mailbox_settings(self, line: Line) -> None:
        self._call("PATCH", f"/mailboxes/{line['mailboxId']}", _fields(line, "mailboxId"))

    def _timer(self, line: Line) -> str:
        timer = _given(line, "scopeId", "everySeconds", "cron", "timeZone", "missed")
        if "cron" not in timer:
            timer["at"] = line["fireAt"]
        if "name" in line:
            return str(self._call("PUT", f"/timers/by-name/{quote(line['name'], safe='')}", timer)["id"])
        return self._unnoted.take("timer") or str(self._call("POST", "/timers", timer, line)["id"])


def _spent(budget: Line) -> int:
    if "spent" in budget:
        return amounts.parse("spent", budget["spent"], budget["scale"])
    return amounts.join(int(budget["spentMinor"]))


def _fields(line: Line, *others: str) -> Line:
    """What the API takes of a line. others: that are none of it."""
    return {name: value for name, value in line.items() if name not in ("type", *others) and value is not None}


def _given(line: Line, *names: str) -> Line:
    return {name: line[name] for name in names if name in line}


def _delay(line: Line) -> Line:
    if "delayedUntil" not in line:
        return {}
    left = datetime.fromisoformat(line["delayedUntil"]) - datetime.now(UTC)
    return {"delaySeconds": max(0, round(left.total_seconds()))}


def _unless_held(answer: Line) -> Line:
    return {} if answer["state"] == "HELD" else answer


def _until(attempt: Callable[[], Line]) -> Line:
    """The first answer that has something in it: an interrupted import may hold it for a few seconds."""
    ends_at = time.monotonic() + WAITED_SECONDS
    while not (answer := attempt()):
        if time.monotonic() > ends_at:
            raise TimeoutError("what is to be finished again cannot be had: does somebody else work in the space?")
        time.sleep(AGAIN_SECONDS)
    return answer
