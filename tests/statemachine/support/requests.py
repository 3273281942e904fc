"""Generate mostly valid requests for every declared operation and query from their types.

IDs, tokens and keys from earlier responses are reused in fields of the same name, so most requests refer to a resource
that exists or once existed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import cache
from random import Random
from typing import Any

import msgspec

from runstate_statemachine.core.declarations import Operation, Query
from runstate_statemachine.schema.types import time_ms

# Use few values, so that requests collide.
SMALL: dict[str, list[Any]] = {
    "key": ["k", "other", "a/b:c%+ ü"],
    "name": ["nightly", "label", "ü" * 256],
    "keys": [["s:2"], ["s:2", "s:3"], ["one"]],
    "holder": ["ann", "bob"],
    "holderSession": ["s1", "s2"],
    "leaseSeconds": [1, 5, 30, 3600],
    "waitMs": [0, 30_000, 30_000, 10**12],
    "maxAttempts": [1, 2, 5],
    "maxTasks": [1, 2, 64],
    "childLimit": [0, 1, 2],
    "generation": [1, 2, 3],
    "permissions": [["work"], ["read", "work"], ["admin"], ["resource_config"], ["content", "work"]],
    "state": ["ACTIVE", "CANCELLED", "COMPLETED", "EXPIRED", "PENDING", "RUNNING"],
    "maxRecords": [5, 30, 1000],
    "maxBytes": [2_000, 200_000],
    "maxHoldSeconds": [1, 60],
    "maxLapses": [1, 2],
    "eventCount": [1, 50],
    "purgeGraceSeconds": [0, 5],
    "olderThanSeconds": [0, 0, 60],
    "resultsOlderThanSeconds": [0, 0, 60],
    "ttlMs": [0, 0, 1_000, 3_600_000, 365 * 86_400_000],
    "submissionId": ["one", "two", "three"],
    "tags": [{}, {"customer": "acme"}, {"customer": "acme", "plan": "ü=" * 64}, {"customer": "globex"}],
    "tag": ["customer=acme", "customer=globex", "customer"],
    "aggregate": ["claim:k", "scope:x", "nonsense"],
    "types": ["claim.acquired,scope.created", "claim.*,task.*", "nothing"],
    "order": ["newest", "oldest"],
    "kind": ["TAKEOVER", "DECISION", "LOSS"],
    "reason": ["handler_error: busy", "attempts_exhausted", "rejected"],
    "suspended": [False],
    "operationsPerMonth": [30, 10**6],
    "agentsAtOnce": [1, 2, 100],
    "retentionDays": [1, 3],
    "featureLevel": [1],
    "units": [1, 1, 2, 3],
    "ttlSeconds": [5, 60, 3600],
    "unitsLimit": [1, 2, 5],
    "windowSeconds": [1, 10, 86_400],
    "seconds": [1, 5],
    "dryRun": [False, False, True],
    "currency": ["USD", "usd", "EUR"],
    "scale": [0, 2, 9],
    "limitMinor": ["100", "0100", "7", "9223372036854775807"],
    "softLimitMinor": ["0", "5", "100"],
    "amountMinor": ["1", "3", "007", "60", "9223372036854775807"],
    "amount": ["0.0004", "0.03", "0.999999999999", "7", "92233720368547758.069"],
    "byTag": ["customer"],
    "spent": ["0", "0.0004", "7"],
    "priceList": ["prices 1", "prices 2"],
    "workKey": ["w", "v"],
    "maxOutstanding": [1, 2, 5],
    "target": [1, 2, 3],
    "arrivalKey": ["ann", "bob", "cem"],
    "epoch": [1, 1, 2],
    "afterSeconds": [0, 1, 5, 60],
    "everySeconds": [1, 5, 5, 86_400],
    "cron": ["* * * * *", "30 2 * * *"],
    "timeZone": ["UTC", "Europe/Berlin"],
    "missed": ["SKIP", "CATCH_UP"],
    "mode": ["WORK", "work", "INBOX", "inbox", "FIXED", "SLIDING", "TOKEN_BUCKET"],  # for queues and quotas
    "backlogLimit": [1, 2, 5, 100],
    "retryDelaySeconds": [0, 1, 30],
    "delaySeconds": [0, 0, 1, 5, 3600],
    "delayMs": [0, 0, 1, 1_500],
    "label": ["page 7", "", "a\nb"],
    "traceback": ["in parse", "ü" * 5_000],
    "discardInput": [False, False, False, True],
    "waits": [[], [{"id": "1", "permitId": "prm_unheard"}], [{"id": "2", "taskId": "tsk_unheard", "timeoutMs": 5000}]],
    "checkpoint": ["1", "40"],
    "byGroup": [False, False, True],
    "cause": [
        {"code": "INSUFFICIENT_BUDGET", "budget": "nightly", "key": "acme", "exhausted": True},
        {"code": "TIMEOUT"},
    ],
    "topic": ["chat", "approval:17"],
    "questionId": ["chat"],
    "historyFormat": [1, 2, 2],
    "fromStep": [0, 1, 2, 3],
    "afterRecord": [0, 1],
    "afterMessage": [0, 1],
    "originId": ["tsk_one", "tsk_two"],
    "ownerId": ["tsk_one", "tsk_two"],
    "ownerKey": ["t", "u"],
    "ownerStep": [1, 2],
    "failedOnly": [False, False, True],
    "priority": [0, 0, 0, 1, -1, 1000],
    "error": ["busy", "x" * 5_000],
    "threshold": [1, 1, 2],
    "expectedMembers": [1, 2, 3],
    "taskKey": ["t", "u", "v", "a/b:c%+ ü"],
    "partition": ["acme", "acme", "globex"],
    "perPartition": [1, 1, 2],
    "traceparent": [f"00-{'4b' * 16}-{'f0' * 8}-01", f"00-{'a3' * 16}-{'67' * 8}-00"],
    "tracestate": ["vendor=1", ""],
    "type": ["progress", "progress", "task.failed"],
    "subscriberId": ["ann", "bob"],
    "workLimit": ["nightly"],
    "model": ["gpt-5", "claude"],
    "idempotencyKey": ["one", "s:2", "s:3"],
    "includeDescendants": [True, True, False],
    "requirements": [
        {},
        {"pools": [{"name": "nightly", "units": 1}]},
        {"pools": [{"name": "nightly", "units": 2}]},
        {"quotas": [{"name": "nightly"}]},
        {"budgets": [{"name": "nightly", "reserveMinor": "3"}]},
        {"budgets": [{"name": "nightly", "reserveMinor": "3", "reserve": "0.0304"}]},
        {"budgets": [{"name": "nightly", "reserve": "0.004"}]},
        {
            "pools": [{"name": "nightly"}],
            "quotas": [{"name": "nightly", "units": 1}],
            "budgets": [{"name": "nightly", "reserveMinor": "30"}],
        },
    ],
}
RECORDS = [
    {"number": 1, "kind": "wait", "name": "chat", "body": ""},
    {"number": 2, "kind": "outcome", "ends": 1, "body": "x" * 5_000},
    {"number": 3, "kind": "model", "name": "gpt-5", "cost": "0.0004", "body": "reply"},
]
STREAM_WRITES = [
    {"first": 1},
    {"first": 1, "pieces": [{"key": "a", "text": "潮 " * 3_000}, {"key": "b", "kind": "text", "name": "status"}]},
    {"first": 2, "pieces": [{"key": "a", "reset": True}, {"key": "a", "text": "again"}], "keepMs": 86_400_000},
]
QUESTION = {**RECORDS[0], "question": {"text": "Pay 5?"}}
RESTORED = {"at": "2026-01-01T00:00:00Z", "attempt": 1, "generation": 1, "delivery": 2, "holder": "ann"}
# Values for one operation, where a field of the same name means something else in the others.
OWN: dict[str, dict[str, list[Any]]] = {
    "events.emit": {"payload": [{}, {"done": 3}, {"large": msgspec.Raw(b"1e999")}]},
    "spending.list": {"tag": ["customer", "plan"]},
    **{name: {"key": ["acme", "globex"]} for name in ("budgets.set-key-limit", "budgets.restore-key")},
    "budgets.restore-spending": {
        "current": [{"spent": "0.0004"}, {"spent": "7", "start": "2025-12-31T00:00:00Z"}],
        "previous": [None, {"spent": "1", "start": "2025-12-01T00:00:00Z"}],
        "end": [None, None, "2026-01-01T00:00:00Z", "2026-02-01T00:00:00Z"],
        "rows": [
            [{"name": "claude", "current": {"amount": "0.0004", "calls": 1}, "previous": {"amount": "1"}}],
            [{"tag": "customer", "name": "acme", "overall": {"amount": "-1"}}, {"tag": "customer", "others": True}],
        ],
    },
    "messages.append-steps": {
        "format": [1, 1, 2],
        "keepMs": [1, 60_000, 86_400_000],
        "discard": [[], [], [1], [2, 1]],
        "stream": STREAM_WRITES,
        "records": [RECORDS[:1], RECORDS[:2], RECORDS, RECORDS[2:], [{**RECORDS[1], "receives": 1}], [QUESTION]],
    },
    "tasks.send": {"step": [None, None, 1], "by": [None, None, None, "ann"]},
    "purges.restore-key": {"keyDigest": ["4b" * 16, "a3" * 16], "state": ["COMPLETED", "CANCELLED", "EXPIRED"]},
    "tasks.fork": {"fromStep": [1, 2, 3], "keepAnswers": [True]},
    "tasks.restore-cost": {"cost": ["0", "0.0004", "7"], "estimatedCost": ["0", "0.0004"]},
    "tasks.restore-steps": {
        "historyId": ["tsk_one-1a"],
        "lastRecord": [0, 3, 70],
        "records": [[{**one, **RESTORED} for one in RECORDS[start:]] for start in (0, 1)],
        "messages": [[{"number": 1, "topic": "chat", "at": RESTORED["at"], "state": "pending", "data": 1}]],
    },
    "budgets.list-keys": {"order": ["key", "spent"]},
    "holds.acquire": {
        "requirements": [
            {"quotas": [{"name": "nightly", "units": 3}]},
            {"quotas": [{"name": "nightly", "units": 2, "key": "k"}], "pools": [{"name": "nightly"}]},
            {"pools": [{"name": "nightly", "units": 2, "key": "k"}]},
            {"budgets": [{"name": "nightly", "reserve": "0.6004"}]},
            *[
                {
                    "quotas": [{"name": "nightly", "units": units}],
                    "pools": [{"name": "nightly", "units": units}],
                    "budgets": [{"name": "nightly", "reserve": reserve}],
                }
                for units, reserve in ((1, "0"), (1, "0.03"), (2, "0.55"))
            ],
        ],
    },
    "holds.settle": {
        "quotas": [
            [],
            *[[{"name": "nightly", "units": units}] for units in (0, 1, 7, 2**31 - 1)],
            [{"name": "nightly", "units": 0, "cooldownMs": 1_500}],
        ],
        "budgets": [[], *[[{"name": "nightly", "amount": amount}] for amount in SMALL["amount"]]],
    },
}
# Alternative fields, each with its dependent fields. Most requests use exactly one alternative.
ALTERNATIVES = {"afterSeconds": [], "at": [], "everySeconds": ["missed"], "cron": ["missed", "timeZone"]}
# For an operation: the fields that are valid only with certain others, each with its condition.
DEPENDENT: dict[str, dict[str, Callable[[Mapping[str, Any]], bool]]] = {
    "scopes.create": {"key": lambda sent: "parentId" in sent},
    "purges.create": {
        "resultsOlderThanSeconds": lambda sent: "scopeId" in sent and "olderThanSeconds" not in sent,
        "tags": lambda sent: not sent.keys() & {"scopeId", "olderThanSeconds"},
        "erase": lambda sent: not sent.keys() & {"resultsOlderThanSeconds", "olderThanSeconds"},
    },
    "spending.list": {"tag": lambda sent: sent.get("by") == "tag" and "scopeId" not in sent},
    **{
        name: {
            "perRun": lambda sent: "resetEvery" not in sent,
            "byTag": lambda sent: "perRun" not in sent and "softLimitMinor" in sent,
        }
        for name in ("budgets.create", "budgets.declare")
    },
    **{
        name: {"perPartition": lambda sent: "partition" in sent, "tracestate": lambda sent: "traceparent" in sent}
        for name in ("tasks.submit", "groups.submit")
    },
    "groups.create": {"name": lambda sent: "parentScopeId" in sent, "fingerprint": lambda sent: "name" in sent},
    "schedules.declare": {"perPartition": lambda sent: "partition" in sent, "lastTaskKey": lambda sent: False},
    "events.emit": {"token": lambda sent: "messageId" in sent, "messageId": lambda sent: "token" in sent},
}
ODD = [None, True, 0, -1, 1.5, 2**70, "", "\0", ".", "x" * 600, [], {}, "scp_unheard", "2026-01-01T00:00:00", "1e9"]
IDENTIFYING = {
    "key",
    "token",
    "scopeId",
    "waiterId",
    "allowanceId",
    "permitId",
    "grantId",
    "holdId",
    "budgetId",
    "reservationId",
    "workLimitId",
    "barrierId",
    "timerId",
    "mailboxId",
    "messageId",
    "groupId",
    "taskId",
    "spaceId",
    "purgeId",
    "keyId",
    "organizationId",
}
PREFIXES = {
    "parentId": "scp_",
    "parentScopeId": "scp_",
    "scopeId": "scp_",
    "allowanceId": "alw_",
    "permitId": "prm_",
    "budgetId": "bdg_",
    "workLimitId": "wlm_",
    "barrierId": "bar_",
    "timerId": "tmr_",
    "mailboxId": "mbx_",
    "spaceId": "spc_",
    "purgeId": "prg_",
    "keyId": "key_",
    "organizationId": "org_",
}
ASKED_AGAIN = ("token", "waiterId", "messageId", "taskId", "groupId", "holdId")  # same name in responses
PAYLOADS = [
    None,
    17,
    "text",
    {"deep": [{"er": [1.50, True, "ü"]}]},
    12345678901234567890,
    msgspec.Raw(b"1e999"),  # valid JSON, but too large for a float
    "x" * 5_000,
]


BROKEN = [b"", b"{", b"[]", b"null", b'{"a":1}', b'{"key":"\\ud800"}', b"\xff", b"{}", b'{"scopeId":"x","scopeId":"y"}']
LETTERS = "aZ09_-/.:%+ \n\t\"\\'äß😀\u202e\ufeff\x01"
OFFSETS_MS = [-(10**12), -1, 0, 1, 5_000, 3_600_000, 10**10]  # relative to now


fields_of = cache(msgspec.structs.fields)
type_info_of = cache(msgspec.inspect.type_info)


def as_asked_for(said: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields, with `id` repeated under the names that requests use for it."""
    if isinstance(received := said.get("message"), dict):
        said = {**said, "messageId": received.get("id")}
    if isinstance(tasks := said.get("tasks"), list) and tasks and isinstance(tasks[0], dict):
        said = {**tasks[0], **{name: value for name, value in said.items() if name != "tasks"}}
    prefix = str(said.get("id", ""))[:4]
    return {**said, **{name: said["id"] for name, known in PREFIXES.items() if known == prefix and name != "parentId"}}


class Asking:
    """Generates request arguments.

    Args:
        random: A seeded random number generator.
        memory: The fields of earlier requests and responses, newest last.
        time: Formats the time that is a number of milliseconds from now.
        level: The cluster's feature level. Requests rarely have a field that it rejects.
    """

    def __init__(self, random: Random, memory: list[Mapping[str, Any]], time: Callable[[int], str], level: int) -> None:
        self._level = level
        self._random = random
        self._memory = memory
        self._time = time

    def arguments(self, declared: Operation | Query) -> bytes:
        """Return the arguments of one call as JSON."""
        random = self._random
        by_node = declared.server_fields if isinstance(declared, Operation) else ()
        if not by_node and not random.randrange(40):
            return random.choice(BROKEN)
        remembered = self._fitting(declared)
        found: dict[str, Any] = {}
        later = declared.later_fields if isinstance(declared, Operation) else {}
        for field in fields_of(declared.request):
            if later.get(field.name, 1) > self._level and random.randrange(10):
                continue
            if field.required or field.name in by_node or random.randrange(2):
                own = OWN.get(declared.name, {}).get(field.encode_name)
                chosen = random.choice(own) if own and random.randrange(10) else self._value(field, remembered)
                found[field.encode_name] = chosen
        if "amount" in declared.request.__struct_fields__ and random.randrange(8):  # usually exactly one alternative
            found = {name: value for name, value in found.items() if name not in ("amount", "amountMinor")}
            form = random.choice(["amount", "amountMinor", "amountMinor"])
            found[form] = random.choice(SMALL[form])
        if declared.name in DEPENDENT and random.randrange(8):
            for dependent, fits in DEPENDENT[declared.name].items():
                found = {name: value for name, value in found.items() if name != dependent or fits(found)}
        meant = [name for name in ALTERNATIVES if name in found]
        if meant and random.randrange(8):
            kept = random.choice(meant)
            left_out = {*ALTERNATIVES, "missed", "timeZone"} - {kept, *ALTERNATIVES[kept]}
            found = {name: value for name, value in found.items() if name not in left_out}
        if found and not random.randrange(25):
            found[random.choice(sorted(found))] = random.choice(ODD)
        if not random.randrange(50):
            found[random.choice(["colour", "Key", "scope_id"])] = 1
        if found and not random.randrange(50):
            del found[random.choice(sorted(found))]
        return msgspec.json.encode(
            found
            | {
                field.encode_name: self._of_node(field.name)
                for field in fields_of(declared.request)
                if field.name in by_node
            }
        )

    def _fitting(self, declared: Operation | Query) -> Mapping[str, Any]:
        """Return a recent request or response that has the required fields, usually from the same primitive."""
        random = self._random
        if not random.randrange(6):
            return random.choice(self._memory)
        needed = {field.encode_name for field in fields_of(declared.request) if field.required}
        family = declared.name.partition(".")[0]
        fitting = [said for said in self._memory[-60:] if needed & IDENTIFYING <= said.keys()]
        own = [said for said in fitting if said.get("$family") == family]
        return random.choice((own or fitting or self._memory)[-4:])

    def _of_node(self, name: str) -> Any:
        if name == "hash":
            return hashlib.sha256(b"%d" % self._random.randrange(40)).digest()
        if name == "first_ms":
            return time_ms(datetime.fromisoformat(self._time(self._random.choice(OFFSETS_MS))))
        if name == "spoken":
            return {f"n{place}": 1 for place in range(1, self._random.randrange(2, 5))}
        return self._random.randrange(3)

    def _value(self, field: Any, remembered: Mapping[str, Any]) -> Any:
        random, name = self._random, field.encode_name
        if name in remembered and random.randrange(10):
            return remembered[name]
        known = self._known(name)
        if known and random.randrange(10):
            return random.choice(known[-4:])
        if name == "stream" and random.randrange(10):
            return random.choice(STREAM_WRITES)
        if name in ("tasks", "messages", "writes", "streams") and random.randrange(10):
            return [self._item(type_info_of(field.type).item_type.cls) for _ in range(random.randint(1, 4))]
        if name == "waits" and not field.required and random.randrange(10):  # those of a postponement
            targets = [{kind: id_} for kind in ("taskId", "groupId") for id_ in self._known(kind)[-3:]]
            return random.sample(targets, min(len(targets), 2))
        if name in SMALL and random.randrange(20):
            return random.choice(SMALL[name])
        return self._of_type(type_info_of(field.type))

    def _item(self, item: type[Any]) -> dict[str, Any]:
        """Return a mostly valid item of a bulk request."""
        delivered = [said for said in self._memory if {"messageId", "token"} <= said.keys()]
        remembered = self._random.choice(delivered[-4:]) if delivered and "token" in item.__struct_fields__ else {}
        fields = [field for field in fields_of(item) if field.required or not self._random.randrange(5)]
        return {field.encode_name: self._value(field, remembered) for field in fields}

    def _known(self, name: str) -> list[Any]:
        if name == "cursor":
            return [said["nextCursor"] for said in self._memory if said.get("nextCursor")]
        prefix = PREFIXES.get(name)
        if prefix is not None:
            return [said["id"] for said in self._memory if str(said.get("id", "")).startswith(prefix)]
        asked = "waiterId" if name == "id" else name
        return [said[asked] for said in self._memory if asked in said] if asked in ASKED_AGAIN else []

    def _of_type(self, info: Any) -> Any:
        random = self._random
        match info:
            case msgspec.inspect.Metadata():
                return self._of_type(info.type)
            case msgspec.inspect.UnionType():
                return self._of_type(random.choice(info.types))
            case msgspec.inspect.NoneType():
                return None
            case msgspec.inspect.StrType():
                letters = "aZ09_-" if info.pattern is not None and "A-Za-z0-9_-" in info.pattern else LETTERS
                lengths = [1, 2, 17, *(length for length in (info.min_length, info.max_length) if length is not None)]
                return "".join(random.choice(letters) for _ in range(random.choice(lengths)))
            case msgspec.inspect.IntType():
                bounds = [-(2**40) if info.ge is None else info.ge, 2**40 if info.le is None else info.le]
                return random.choice([*bounds, random.randint(*bounds)])
            case msgspec.inspect.BoolType():
                return random.choice([True, False])
            case msgspec.inspect.BytesType():
                return random.randbytes(random.choice([0, 16, 32]))
            case msgspec.inspect.DateTimeType():
                return self._time(random.choice(OFFSETS_MS))
            case msgspec.inspect.RawType():
                return random.choice(PAYLOADS)
            case msgspec.inspect.LiteralType():
                return random.choice(info.values)
            case msgspec.inspect.EnumType():
                return random.choice(list(info.cls)).value
            case msgspec.inspect.VarTupleType() | msgspec.inspect.ListType():
                return [self._of_type(info.item_type) for _ in range(random.randrange(4))]
            case msgspec.inspect.DictType():
                return {"n1": self._of_type(info.value_type)}
            case msgspec.inspect.StructType():
                fields = fields_of(info.cls)
                return {field.encode_name: self._value(field, {}) for field in fields if random.randrange(2)}
        raise AssertionError(f"no value is known for {info}")
