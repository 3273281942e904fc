"""Create the object for each line of an export, using ordinary API calls.

An interrupted import repeats its last line, so every step is idempotent.

Finished tasks and messages are replayed: the importer submits each one, receives it and settles it with its
original outcome. This works only while the queue is otherwise empty. The exporter therefore writes these lines first,
and no other client may use the space during the import.
"""

import math
import time
from collections.abc import Callable
from datetime import datetime
from typing import ClassVar
from urllib.parse import quote

from runstate_api.cli.client.http import ApiResponseError, RetryingClient
from runstate_api.cli.export.export_file import REFERENCES, Export, Line
from runstate_api.cli.export.temporary_limits import TemporaryLimits
from runstate_api.cli.export.unrecorded_objects import UnrecordedObjects
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.primitives.queues.records import UNSETTLED
from runstate_statemachine.primitives.tasks import options
from runstate_statemachine.primitives.tasks.handlers import RESERVED_REASONS
from runstate_statemachine.primitives.tasks.submission import JSON_NAMES
from runstate_statemachine.primitives.timers.recurrence import describe_long_step
from runstate_statemachine.schema.types import time_ms, time_text

LEASE_SECONDS = 5  # a resumed import waits up to this long for the interrupted one's lease to expire
POLL_INTERVAL_SECONDS = 0.2
POLL_TIMEOUT_SECONDS = 60.0
TASK_OPTIONS = tuple(JSON_NAMES[name] for name in options.LEVELS)
HOLDER = {"holder": "import", "holderSession": "import", "leaseSeconds": LEASE_SECONDS}
FINISHED = ("SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED")
RUN_ENDINGS = {None: None, "EXPIRED": None, "COMPLETED": "complete", "CANCELLED": "cancel"}  # state -> action
VERDICTS = {"ACCEPTED": "accept", "REJECTED": "reject"}  # verdict -> action
ATTEMPTS = 1000  # maxAttempts until a queue's settings are imported; an interruption can use up an attempt
NO_RUN = "scp_0"  # a charge in a run that does not exist counts for no key
DELAY_SECONDS_MAX = 31_536_000
CHANGEABLE = ("unitsLimit", "windowSeconds", "mode", "units", "limitMinor", "softLimitMinor", "resetEvery")

DEADLINE_CODES = ("DEADLINE_EXCEEDED", "SCOPE_CANCELLED")


class DeadlinePassedError(Exception):
    """The deadline of a line's object, or of its run, has passed."""


class LineImporter:
    """Creates the object for each line. Its own run is active from its construction until `finish`.

    Args:
        ids: Maps old IDs to new ones, or to None for skipped objects.
        started_at: The cluster's current time. This machine's clock may differ from it.
        created_at: When the new space was created, which is the same for a resumed import.
    """

    def __init__(
        self,
        calls: RetryingClient,
        export: Export,
        ids: dict[str, str | None],
        started_at: str,
        *,
        created_at: str,
    ) -> None:
        self.limits = TemporaryLimits(calls, export)
        self._call = calls.call
        self._taken_at = export.head["takenAt"]
        self._retried = export.retried
        self._ids = ids
        self._budget_ids: dict[str, str] = {}  # by name
        self._started_at, self._started = started_at, time.monotonic()
        self._created_at = created_at
        self._retried_at: str | None = None
        self._unrecorded = UnrecordedObjects(calls, ids)
        self._own_run = self._call("PUT", f"/runs/{export.own_run}", {})["id"]  # a resumed import gets the same run

    def create(self, line: Line) -> str | None:
        """Create the line's object and return its new ID, if it has one.

        Raises:
            DeadlinePassedError: The object or its run has expired.
            KeyError: The line lacks a field or refers to an unknown ID.
            CommandError: An API call failed.
        """
        if line["type"] == "history" and line["taskId"] in self._retried:
            return None  # a retry at level 4 left it behind, and linking the member to its successor would resume it
        moved = {name: self._ids[line[name]] for name in REFERENCES if name in line}
        if None in moved.values():
            raise DeadlinePassedError
        try:
            return self.CREATORS[line["type"]](self, line | moved)
        except ApiResponseError as error:
            if error.code in DEADLINE_CODES:
                raise DeadlinePassedError from None
            raise

    def _create(self, path: str, line: Line, **changes: object) -> str:
        return str(self._call("POST", path, _fields(line | changes, "id"), line)["id"])

    def _limit(self, path: str, line: Line) -> str:
        """Create a quota, pool or budget. Replay its earlier settings, so that code which declares them still runs."""
        if "earlier" not in line:
            return self._create(path, line)
        original, *later = line["earlier"]
        by_name = f"{path}/by-name/{quote(line['name'], safe='')}"
        try:
            id_ = self._create(path, line | original, earlier=None)
        except ApiResponseError as error:
            if error.code != "CONFLICT":
                raise
            id_ = str(self._call("PUT", by_name, {})["id"])  # an interrupted import has already changed it
        if not self._call("GET", f"{path}/{id_}").get("reservations"):  # otherwise it had reached the budget's spending
            current = {"softLimitMinor": "0"} if path == "/budgets" else {}  # "0" removes an earlier soft limit
            for settings in (*later, current | _pick(line, *CHANGEABLE)):
                self._call("PATCH", f"{path}/{id_}", settings)
        return id_

    def _budget(self, line: Line) -> str:
        id_ = self._limit("/budgets", _fields(line, "spentMinor", "spent", "itemized"))
        if "itemized" in line:
            return id_
        budget, scale = self._call("GET", f"/budgets/{id_}"), line["scale"]
        left = _spent(line) - _spent(budget)
        if left > 0 and line.keys() & {"perRun", "byTag"}:  # the `budgetKey` lines assign it to keys
            charge = {"scopeId": NO_RUN, "holder": "import", "amount": amounts.text(left, scale), "workKey": "import"}
            self._call("POST", f"/budgets/{id_}/charge", charge)
        elif left > 0:
            reserve: Line = {"amountMinor": str(amounts.round_up(left))}
            settle = reserve
            if "spent" in line:  # a fraction of a minor unit, or an overdraft
                reserve, settle = {"amount": "0"}, {"amount": amounts.text(left, scale), "final": True}
            held = next((one["id"] for one in budget["reservations"] if one["state"] == "ACTIVE"), None)
            if held is None:  # otherwise an interrupted import made the reservation
                reserve = {"scopeId": self._own_run, "holder": "import", **reserve}
                held = self._call("POST", f"/budgets/{id_}/reserve", reserve, line)["reservationId"]
            self._call("POST", f"/budgets/{id_}/settle", {"reservationId": held, **settle, "workKey": "import"})
        return id_

    def _spending(self, line: Line) -> None:
        self._call("POST", f"{self._budget_path(line['name'])}/spending", _fields(line, "name"))

    def _budget_key(self, line: Line) -> None:
        path, key = self._budget_path(line["name"]), {"key": line.get("scopeId") or line["key"]}
        if "limitMinor" in line:
            self._call("POST", f"{path}/key-limit", key | _pick(line, "limitMinor"))
        try:
            if "spent" in line:
                self._call("POST", f"{path}/key-spending", key | _pick(line, "spent"))
        except ApiResponseError as error:
            if error.code != "CONFLICT" or _spent(self._call("GET", path)):  # otherwise the period has ended since
                raise

    def _budget_path(self, name: str) -> str:
        if name not in self._budget_ids:
            self._budget_ids[name] = self._call("PUT", f"/budgets/by-name/{quote(name, safe='')}", {})["id"]
        return f"/budgets/{self._budget_ids[name]}"

    def finish(self) -> None:
        """Complete the importer's own run, as the last step of the import."""
        self._call("POST", f"/scopes/{self._own_run}/complete", {})

    def _run(self, line: Line) -> str:
        if "groupId" in line:
            return str(self._call("GET", f"/task-groups/{line['groupId']}")["scopeId"])
        id_ = self._unrecorded.take("run", line.get("parentId"), line.get("name"))
        if line["shared"]:
            return id_ or str(self._call("PUT", f"/runs/{quote(line['name'], safe='')}", _pick(line, "deadline"))["id"])
        state, changes = line.get("state"), dict[str, object](shared=None, state=None)
        if state is not None:  # a deadline that has passed since must not change how the run ended
            changes["deadline"] = self._in_past(line["deadline"]) if state == "EXPIRED" else None
        ending = RUN_ENDINGS[state]
        id_ = id_ or self._create("/scopes", line, **changes)
        if ending is not None:
            self._call("POST", f"/scopes/{id_}/{ending}", {})
        return id_

    def _ended_key(self, line: Line) -> None:
        self._call("POST", f"/scopes/{line['scopeId']}/ended-keys", _fields(line, "scopeId"))

    def _ttl(self, line: Line) -> Line:
        """Return the TTL of a task or a `once` outcome, as a request field.

        An outcome that has expired since the export gets 0. Skipping it could leave an interrupted replay unfinished.
        """
        if "expiresAt" not in line:
            return _pick(line, "ttlMs")
        return {"ttlMs": max(min(line["ttlMs"], math.floor(1000 * self._seconds_until(line["expiresAt"]))), 0)}

    def _once(self, line: Line) -> None:
        key = {"scopeId": line["scopeId"], "key": line["key"]}
        acquire = key | HOLDER | _pick(line, "fingerprint", "ownerKey", "ownerId")
        held = _poll(lambda: _unless_held(self._call("POST", "/once/acquire", acquire | self._ttl(line))))
        if held["state"] == "ACQUIRED":
            key["token"] = held["token"]
            if line["state"] == "DONE":
                self._call("POST", "/once/complete", key | {"result": line["result"]})
            elif line["state"] == "OPEN":
                self._call("POST", "/once/release", key)
            else:
                self._call("POST", "/once/fail", key | {"error": line["error"] or "", "maxAttempts": 1})

    # ------------------------------------------------------------------ tasks and messages

    def _task(self, line: Line) -> str:
        state = line["state"]
        runnable = state not in FINISHED or ("payload" in line and not self._expires_during_replay(line))
        task = self._resend(line) if "resent" in line else self._submit(line, runnable=runnable)
        id_ = str(task["taskId"])
        if task["state"] not in FINISHED:
            if "resent" not in line:
                self._link_retries(line)
            if state in FINISHED and "endsWithGroup" not in line:
                self._end_task(id_, line, has_input=runnable)
        if "received" in line:
            self._call("POST", f"/tasks/{id_}/receive-failure", {})
        return id_

    def _submit(self, line: Line, *, runnable: bool) -> Line:
        submit = _pick(line, "scopeId", "mailboxId", "taskKey", "priority", "originId", "keepPosition", *TASK_OPTIONS)
        if runnable:
            submit["input"] = line["payload"]
        if "retriedAt" in line:
            submit["retriedAt"] = self._retry_time(line)
        if "ttlMs" in line:
            submit |= self._ttl(line) | {"submissionId": line["id"]}
        resendable = "groupId" in line and line["state"] in ("FAILED", "CANCELLED")  # its successor inherits these
        if runnable or resendable:
            submit |= _pick(line, "requirements", "workLimit")
            self.limits.allow(line.get("requirements", {}))
        if runnable or line["state"] == "EXPIRED" or (resendable and not self._expires_during_replay(line)):
            submit |= self._times(line)
        return self.limits.enqueue(line["mailboxId"], lambda: self._call("POST", "/tasks", submit))

    def _resend(self, line: Line) -> Line:
        """Create a member's successor that does not take its key. Its other fields are those of the member."""
        (member_id,) = (self._ids[old] for old in line["retryOf"])
        if member_id is None:
            raise DeadlinePassedError
        reopen = {"input": line.get("payload"), "retriedAt": self._retry_time(line)}
        try:
            return self.limits.enqueue(
                line["mailboxId"], lambda: self._call("POST", f"/tasks/{member_id}/reopen", reopen)
            )
        except ApiResponseError as error:
            if error.code == "CONFLICT" and self._expires_during_replay(line):
                raise DeadlinePassedError from None
            raise

    def _retry_time(self, line: Line) -> str:
        """Return a time after the failures so far. All were created anew, so no original `retriedAt` reopens them.

        Unfinished tasks follow all finished ones, and share one time, as the tasks of one retry do.
        """
        if self._retried_at is not None:
            return self._retried_at
        events = self._call("GET", "/events?order=newest&limit=1")["events"]
        latest = max(map(datetime.fromisoformat, [self._started_at, *(event["createdAt"] for event in events)]))
        text = time_text(time_ms(latest) + 1)
        if line["state"] not in FINISHED:
            self._retried_at = text
        return text

    def _end_task(self, id_: str, line: Line, *, has_input: bool) -> None:
        # A resent task cannot expire here, because it has the deadline of its member, which had to be reopened.
        cancelled = line["state"] == "CANCELLED" or (line["state"] == "EXPIRED" and "resent" in line)
        # Without this, a retry would run the handler with the null input that was just submitted.
        discard = {} if has_input else {"discardInput": True}
        if cancelled:
            reason = None if line.get("outcomeReason") in RESERVED_REASONS else line.get("outcomeReason")
            self._call("POST", f"/tasks/{id_}/cancel", {"reason": reason, **discard} | _pick(line, "byGroup"))
        else:
            self._replay(line, discard | _pick(line, "cause"))

    def _history(self, line: Line) -> None:
        original = self._ids[line["forkOf"]] if "forkOf" in line else None  # which is None too if it was skipped
        self._add_to_task("steps", line | {"forkOf": original})

    def _add_to_task(self, route: str, line: Line) -> None:
        try:
            self._call("POST", f"/tasks/{line['taskId']}/{route}", _fields(line, "taskId"))
        except ApiResponseError as error:
            if error.code == "NOT_FOUND":  # the task's TTL has passed while the import was interrupted
                raise DeadlinePassedError from None
            raise

    def _link_retries(self, line: Line) -> None:
        """Retry the group members that the line's task replaces. It has their key, so it becomes their successor."""
        for member_id in filter(None, (self._ids[old] for old in line.get("retryOf", ()))):
            try:
                self._call("POST", f"/tasks/{member_id}/retry", {})
            except ApiResponseError as error:
                if error.code != "CONFLICT":  # a member cannot be retried if its deadline was near
                    raise

    def _message(self, line: Line) -> str:
        path, state = f"/mailboxes/{line['mailboxId']}/messages", line["state"]
        # The time keeps the key apart from those of an earlier import, because IDs repeat across clusters.
        key = line.get("workKey", f"import:{line['id']}:{self._taken_at}")
        payload = line["payload"] if state in ("WAITING", "DEAD") else None
        send = _pick(line, "scopeId", "priority") | {"workKey": key, "payload": payload}
        if state in ("WAITING", "EXPIRED") or (state == "DEAD" and not self._expires_during_replay(line)):
            send |= self._times(line)
        sent = self.limits.enqueue(line["mailboxId"], lambda: self._call("POST", path, send))
        if state != "WAITING" and sent["state"] in UNSETTLED:
            self._replay(line, {})
        if state == "DISCARDED":
            self._call("POST", f"/messages/{sent['messageId']}/discard", {})
        return str(sent["messageId"])

    def _times(self, line: Line) -> Line:
        """Return the deadline and the remaining delay of a task or message, as request fields."""
        if line["state"] == "EXPIRED":
            return {"deadline": self._in_past(line["deadline"])}
        if "delayedUntil" not in line:
            return _pick(line, "deadline")
        seconds = self._seconds_until(line["delayedUntil"])
        if "partition" in line and "keepPosition" not in line:
            # The end of the delay decides its position. Counting from one time keeps latency from reordering tasks.
            seconds = _seconds_between(self._created_at, line["delayedUntil"])
        return _pick(line, "deadline") | {"delaySeconds": min(max(math.ceil(seconds), 0), DELAY_SECONDS_MAX)}

    def _expires_during_replay(self, line: Line) -> bool:
        """Return whether the line's deadline has passed, or may pass before its task or message is settled."""
        return "deadline" in line and self._seconds_until(line["deadline"]) <= POLL_TIMEOUT_SECONDS

    def _seconds_until(self, text: str) -> float:
        return _seconds_between(self._started_at, text) - (time.monotonic() - self._started)

    def _in_past(self, text: str) -> str:
        """Return a time that had passed in the old cluster as one that has passed here too."""
        return min(text, self._started_at, key=datetime.fromisoformat)

    def _replay(self, line: Line, nack: Line) -> None:
        """Receive the line's task or message, and settle it with its original outcome. `nack` has further fields.

        Unlike admission, receiving uses none of the quotas, pools and budgets that a task requires.
        """
        take = _pick(line, "scopeId", "build") | HOLDER | {"includeDescendants": False}
        taken = _poll(lambda: self._call("POST", f"/mailboxes/{line['mailboxId']}/recv", take))
        path, token = f"/messages/{taken['message']['id']}", {"token": taken["token"]}
        if line["state"] in ("SUCCEEDED", "COMPLETED"):
            self._call("POST", f"{path}/complete", token | {"result": {"payload": line.get("outcome")}})
        else:
            self._call("POST", f"{path}/nack", token | {"retry": False} | _pick(line, "error", "traceback") | nack)

    def _mailbox_settings(self, line: Line) -> None:
        path = f"/mailboxes/{line['mailboxId']}"
        for settings in line.get("earlier", ()):
            try:
                self._call("PATCH", path, settings)
            except ApiResponseError as error:
                if "requirements" not in settings or error.code not in ("NOT_FOUND", "VALIDATION_FAILED"):
                    raise  # earlier requirements can name a resource that has since been deleted or reduced
        self.limits.allow(line.get("requirements", {}))
        cleared: Line = {"requirements": {}} if any("requirements" in one for one in line.get("earlier", ())) else {}
        self._call("PATCH", path, cleared | _fields(line, "mailboxId", "earlier", "paused", "jobOptions"))
        if "jobOptions" in line:
            self._call("PUT", f"{path}/job-options", line["jobOptions"])
        if line.get("paused"):
            self._call("POST", f"{path}/pause", {})

    # ------------------------------------------------------------------ timers, schedules and groups

    def _timer(self, line: Line) -> str:
        timer = _pick(line, "scopeId", "everySeconds", "cron", "timeZone", "missed", "temporary")
        fired = line.get("state") in ("ACKED", "EXPIRED")  # no request can make a firing expire
        if "cron" not in timer:
            timer["at"] = self._in_past(line["fireAt"]) if fired else line["fireAt"]
        elif describe_long_step(timer["cron"]):
            timer["imported"] = True
        if "name" not in line:
            id_ = self._unrecorded.take("timer", line["scopeId"], None)
            return id_ or str(self._call("POST", "/timers", timer, line)["id"])
        path, cancelled = f"/timers/by-name/{quote(line['name'], safe='')}", line.get("state") == "CANCELLED"
        # A request with a time would replace the timer if an interrupted import has already cancelled it.
        made = (self._find_timer(path, line) if cancelled else None) or self._call("PUT", path, timer)
        if fired and "token" in made:
            self._call("POST", f"/timers/{made['id']}/ack", {"token": made["token"]})
        elif cancelled:
            self._call("POST", f"/timers/{made['id']}/cancel", {})
        return str(made["id"])

    def _find_timer(self, path: str, line: Line) -> Line | None:
        try:
            return self._call("PUT", path, _pick(line, "scopeId"))
        except ApiResponseError as error:
            if error.code != "NOT_FOUND":
                raise
            return None

    def _schedule(self, line: Line) -> str:
        self.limits.allow(line.get("requirements", {}))
        imported = True if describe_long_step(line.get("cron", "")) else None
        return self._create("/schedules", line, input=line.get("payload"), payload=None, imported=imported)

    def _group(self, line: Line) -> str:
        group = _fields(line, "id", "parentId") | {"parentScopeId": line["parentId"]}
        return str(self._call("POST", "/task-groups", group)["groupId"])

    def _member(self, line: Line) -> None:
        path = f"/task-groups/{line['groupId']}"
        try:
            self._call("POST", f"{path}/join-task", _pick(line, "taskId"))
        except ApiResponseError as error:
            if error.code == "CONFLICT" and self._call("GET", path)["outcomeReason"] == "deadline":
                raise DeadlinePassedError from None
            raise
        if "verdict" not in line:
            return
        # A member that was cancelled with its lead is imported as unfinished, and ends with its group. The cluster
        # would refuse a verdict on it now, and none is needed, because it cannot succeed.
        if line["verdict"] == "REJECTED" and self._call("GET", f"/tasks/{line['taskId']}")["state"] not in FINISHED:
            return
        self._call("POST", f"{path}/tasks/{line['taskId']}/{VERDICTS[line['verdict']]}", {})

    def _group_end(self, line: Line) -> None:
        path = f"/scopes/{line['scopeId']}/cancel" if line["cancelled"] else f"/task-groups/{line['groupId']}/close"
        self._call("POST", path, {})

    CREATORS: ClassVar[dict[str, Callable[[LineImporter, Line], str | None]]] = {
        "quota": lambda self, line: self._limit("/allowances", line),
        "pool": lambda self, line: self._limit("/permits", line),
        "budget": _budget,
        "spending": _spending,
        "budgetKey": _budget_key,
        "mailbox": lambda self, line: self._create("/mailboxes", line, maxAttempts=ATTEMPTS),
        "run": _run,
        "endedKey": _ended_key,
        "workLimit": lambda self, line: self._create("/work-limits", line),
        "once": _once,
        "task": _task,
        "history": _history,
        "cost": lambda self, line: self._add_to_task("cost", line),
        "message": _message,
        "mailboxSettings": _mailbox_settings,
        "timer": _timer,
        "schedule": _schedule,
        "group": _group,
        "member": _member,
        "groupEnd": _group_end,
    }


def _seconds_between(start: str, end: str) -> float:
    return (datetime.fromisoformat(end) - datetime.fromisoformat(start)).total_seconds()


def _spent(budget: Line) -> int:
    if "spent" in budget:
        return amounts.parse("spent", budget["spent"], budget["scale"])
    return amounts.join(int(budget["spentMinor"]))


def _fields(line: Line, *others: str) -> Line:
    """Convert a line to a request body, omitting `type`, null values and the fields named in `others`."""
    return {name: value for name, value in line.items() if name not in ("type", *others) and value is not None}


def _pick(line: Line, *names: str) -> Line:
    return {name: line[name] for name in names if name in line}


def _unless_held(response: Line) -> Line:
    return {} if response["state"] == "HELD" else response


def _poll(attempt: Callable[[], Line]) -> Line:
    """Retry until the response is not empty. An interrupted import may still hold the lease for a few seconds."""
    deadline = time.monotonic() + POLL_TIMEOUT_SECONDS
    while not (response := attempt()):
        if time.monotonic() > deadline:
            raise TimeoutError("timed out replaying finished work; check that no other client is using the space")
        time.sleep(POLL_INTERVAL_SECONDS)
    return response
