"""Import a space from an export, line by line, using ordinary API calls.

`FILE.progress` records the new space, the completed lines and the mapping from old IDs to new ones. An interrupted
import resumes after the last recorded line. The next line may already have been applied, so every step is idempotent.

Finished tasks and dead letters are replayed: the importer submits each one, receives it and settles it with its
original outcome. This works only while the queue is otherwise empty. The exporter therefore writes these lines first,
and no other client may use the space during the import.
"""

import fcntl
import json
import os
import time
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import ClassVar, TextIO
from urllib.parse import quote

from runstate_api.cli.client.http import ApiResponseError, RetryingClient, new_key, operator_call
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.spaces.export_file import REFERENCES, Line, check_export, read_lines
from runstate_statemachine.primitives.budgets import amounts

TYPES = {"scope.created": "run", "timer.created": "timer"}  # event type -> line type


class UnrecordedObjects:
    """Finds the runs and timers that an interrupted import created but did not record in the progress file.

    Most objects can be found again by name or key. Runs and timers may have neither, and idempotency keys expire after
    15 minutes. Because no other client uses the space, its latest events list these objects in line order.

    Args:
        ids: The recorded mapping from old IDs to new ones.
        own_run: The name of the importer's own run, which is ignored.
    """

    def __init__(self, calls: RetryingClient, ids: dict[str, str | None], own_run: str) -> None:
        self._ids = ids
        self._created: list[tuple[str, str]] = []  # (line type, ID), oldest first
        recorded, path = set(ids.values()), f"/events?order=newest&limit=100&types={','.join(TYPES)}"
        cursor, more = "", True
        while more:
            page = calls.call("GET", path + cursor)
            for event in page["events"]:
                id_ = event["aggregate"]["id"]
                if id_ in recorded:
                    return
                if event["payload"].get("name") != own_run:
                    self._created.insert(0, (TYPES[event["type"]], id_))
            cursor, more = f"&cursor={page['nextCursor']}", page.get("more", False)

    def take(self, type_: str) -> str | None:
        """Return the ID already created for the next unnamed line of this type, or None."""
        for made in self._created:
            if made[0] == type_ and made[1] not in self._ids.values():
                self._created.remove(made)
                return made[1]
        return None


LEASE_SECONDS = 5  # a resumed import waits up to this long for the interrupted one's lease to expire
POLL_INTERVAL_SECONDS = 0.2
POLL_TIMEOUT_SECONDS = 60.0
HOLDER = {"holder": "import", "holderSession": "import", "leaseSeconds": LEASE_SECONDS}
FINISHED = ("SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED")
ATTEMPTS = 1000  # maxAttempts until a queue's settings are imported; an interruption can use up an attempt
RUN = "import-of-a-space"

DEADLINE_CODES = ("DEADLINE_EXCEEDED", "SCOPE_CANCELLED")


class DeadlinePassedError(Exception):
    """The deadline of a line's object, or of its run, has passed."""


class LineImporter:
    """Creates the object for each line. `ids` maps old IDs to new ones, or to None for skipped objects."""

    def __init__(self, calls: RetryingClient, ids: dict[str, str | None]) -> None:
        self._call = calls.call
        self._ids = ids
        self._unrecorded = UnrecordedObjects(calls, ids, RUN)

    def create(self, line: Line) -> str | None:
        """Create the line's object and return its new ID, if it has one.

        Raises:
            DeadlinePassedError: The object or its run has expired.
            KeyError: The line lacks a field or refers to an unknown ID.
            CommandError: An API call failed.
        """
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
        """Return the ID of the importer's run for budget reservations. A resumed import gets the same run."""
        return str(self._call("PUT", f"/runs/{RUN}", {})["id"])

    def finish(self) -> None:
        """Complete the importer's own run after the last line."""
        self._call("POST", f"/scopes/{self._own_run()}/complete", {})

    def _run(self, line: Line) -> str:
        if line["shared"]:
            body = {"deadline": line["deadline"]} if "deadline" in line else {}
            return str(self._call("PUT", f"/runs/{quote(line['name'], safe='')}", body)["id"])
        return self._unrecorded.take("run") or self._create("/scopes", line, shared=None)

    def _once(self, line: Line) -> None:
        key = {"scopeId": line["scopeId"], "key": line["key"]}
        acquire = key | HOLDER | _pick(line, "fingerprint")
        held = _poll(lambda: _unless_held(self._call("POST", "/once/acquire", acquire)))
        if held["state"] == "ACQUIRED":
            key["token"] = held["token"]
            if line["state"] == "DONE":
                self._call("POST", "/once/complete", key | {"result": line["result"]})
            else:
                self._call("POST", "/once/fail", key | {"error": line["error"] or "", "maxAttempts": 1})

    # ------------------------------------------------------------------ tasks and messages

    def _task(self, line: Line) -> str:
        submit = _pick(line, "scopeId", "mailboxId", "taskKey", "priority")
        if line["state"] not in FINISHED:
            submit |= _pick(line, "deadline", "requirements", "workLimit") | {"input": line["payload"]} | _delay(line)
            return str(self._call("POST", "/tasks", submit)["taskId"])
        task = self._call("POST", "/tasks", submit | {"requirements": {}})
        id_ = str(task["taskId"])
        if task["state"] in FINISHED:
            return id_
        if line["state"] in ("CANCELLED", "EXPIRED"):
            self._call("POST", f"/tasks/{id_}/cancel", {"reason": f"{line['state'].lower()} before the import"})
            return id_
        take = _pick(line, "scopeId", "mailboxId") | HOLDER | {"includeDescendants": False}
        taken = _poll(lambda: self._call("POST", "/tasks/admit", take))
        self._settle(taken["messageId"], taken["token"], line)
        return id_

    def _message(self, line: Line) -> str:
        path = f"/mailboxes/{line['mailboxId']}"
        send = _pick(line, "scopeId", "payload", "priority") | {"workKey": line.get("workKey", f"import:{line['id']}")}
        if line["state"] != "DEAD":
            return str(
                self._call("POST", f"{path}/messages", send | _pick(line, "deadline") | _delay(line))["messageId"]
            )
        sent = self._call("POST", f"{path}/messages", send)
        if sent["state"] != "DEAD":
            take = _pick(line, "scopeId") | HOLDER | {"includeDescendants": False}
            taken = _poll(lambda: self._call("POST", f"{path}/recv", take))
            self._settle(taken["message"]["id"], taken["token"], line)
        return str(sent["messageId"])

    def _settle(self, message_id: str, token: str, line: Line) -> None:
        """Settle a replayed message with its original outcome."""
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
        timer = _pick(line, "scopeId", "everySeconds", "cron", "timeZone", "missed")
        if "cron" not in timer:
            timer["at"] = line["fireAt"]
        if "name" in line:
            return str(self._call("PUT", f"/timers/by-name/{quote(line['name'], safe='')}", timer)["id"])
        return self._unrecorded.take("timer") or str(self._call("POST", "/timers", timer, line)["id"])

    CREATORS: ClassVar[dict[str, Callable[["LineImporter", Line], str | None]]] = {
        "quota": lambda self, line: self._create("/allowances", line),
        "pool": lambda self, line: self._create("/permits", line),
        "budget": _budget,
        "mailbox": lambda self, line: self._create("/mailboxes", line, maxAttempts=ATTEMPTS),
        "run": _run,
        "workLimit": lambda self, line: self._create("/work-limits", line),
        "once": _once,
        "task": _task,
        "message": _message,
        "mailboxSettings": _mailbox_settings,
        "timer": _timer,
    }


def _spent(budget: Line) -> int:
    if "spent" in budget:
        return amounts.parse("spent", budget["spent"], budget["scale"])
    return amounts.join(int(budget["spentMinor"]))


def _fields(line: Line, *others: str) -> Line:
    """Convert a line to a request body, omitting `type`, null values and the fields named in `others`."""
    return {name: value for name, value in line.items() if name not in ("type", *others) and value is not None}


def _pick(line: Line, *names: str) -> Line:
    return {name: line[name] for name in names if name in line}


def _delay(line: Line) -> Line:
    if "delayedUntil" not in line:
        return {}
    left = datetime.fromisoformat(line["delayedUntil"]) - datetime.now(UTC)
    return {"delaySeconds": max(0, round(left.total_seconds()))}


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


PERMISSIONS = ["work", "read", "resource_config"]


class Importer:
    """Imports one export file. `name` overrides the space's name.

    Attributes:
        skipped: The number of lines whose objects had expired.
        counted: Whether the export gave its number of lines. If not, it may be truncated.
    """

    def __init__(self, connection: Connection, file: Path, name: str | None = None) -> None:
        self._connection = connection
        self._file = file
        self._progress = file.with_name(file.name + ".progress")
        self._name = name
        self._ids: dict[str, str | None] = {}
        self.skipped = 0
        self.counted = False

    def run(self) -> str:
        """Import the remaining lines and return the space's ID. After a CommandError, it is safe to run again."""
        try:
            return self._run()
        except OSError as error:
            raise CommandError(f"failed to write {self._progress}: {error.strerror}") from None

    def _run(self) -> str:
        head = check_export(self._file, LineImporter.CREATORS)
        self.counted = "lines" in head
        with self._progress.open("a", encoding="utf-8") as progress:  # fail before creating the space if unwritable
            try:
                fcntl.flock(progress, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError(f"{self._file} is being imported by another process") from None
            return self._import_remaining(head, progress)

    def _import_remaining(self, head: Line, progress: TextIO) -> str:
        space, done = self._begin(head, progress)
        keys = f"/admin/v1/spaces/{space}/keys"
        key = new_key(self._connection, keys, {"name": "import", "permissions": PERMISSIONS})
        calls = RetryingClient(self._connection.endpoints, key["key"], f"/v1/spaces/{space}")
        try:
            maker = LineImporter(calls, self._ids)
            for position, (number, line) in islice(enumerate(read_lines(self._file), 1), done, None):
                self._import(maker, position, number, line, progress)
            maker.finish()
        finally:
            calls.close()
            operator_call(self._connection, "DELETE", f"{keys}/{key['id']}")
        return space

    def _import(self, maker: LineImporter, position: int, number: int, line: Line, progress: TextIO) -> None:
        """Import one line and record it. `number` counts blank lines, and `position` does not."""
        made = None
        try:
            made = maker.create(line)
        except DeadlinePassedError:
            self.skipped += 1
        except ApiResponseError as error:
            raise CommandError(f"failed to import line {number}: {error}") from None
        except (KeyError, TypeError, ValueError) as error:
            raise CommandError(f"failed to import line {number}: it was modified: {error}") from None
        except TimeoutError as error:
            raise CommandError(f"failed to import line {number}: {error}") from None
        if "id" in line:
            self._ids[line["id"]] = made
        progress.write(json.dumps({"line": position, "id": line.get("id"), "made": made}) + "\n")
        progress.flush()

    def _begin(self, head: Line, progress: TextIO) -> tuple[str, int]:
        """Create the space or load the progress file. Return the space ID and the number of completed lines."""
        recorded = self._progress.read_bytes()
        if not recorded:
            body = {"name": self._name or head["name"], "settings": head["settings"]}
            space = operator_call(self._connection, "POST", "/admin/v1/spaces", body)["id"]
            progress.write(json.dumps({"space": space, "of": head["id"], "takenAt": head["takenAt"]}) + "\n")
            progress.flush()
            return str(space), 1
        whole = recorded.rfind(b"\n") + 1
        try:
            begun, *steps = recorded[:whole].splitlines()
            was, done = json.loads(begun), 1
            if (was["of"], was["takenAt"]) != (head["id"], head["takenAt"]):
                raise CommandError(
                    f"{self._progress} belongs to another export; delete it to import this file from the start"
                )
            for step in map(json.loads, steps):
                done = step["line"]
                if step["id"] is not None:
                    self._ids[step["id"]] = step["made"]
        except (ValueError, LookupError, TypeError):
            raise CommandError(
                f"{self._progress} is corrupt; delete it and the partially imported space, then retry"
            ) from None
        os.truncate(self._progress, whole)  # drop a partial last record; its line is imported again
        return str(was["space"]), done
