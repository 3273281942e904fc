"""Reconstruct the committed Raft log of stopped nodes, and replay it through a fresh state machine.

No WAL is complete: nodes compact their logs, and a node that installed a snapshot never had the entries in it. The log
is therefore merged from the archives that nodes write as they apply entries. Archives and WALs must agree wherever they
overlap.

All responses are checked against this log. An acknowledged request must be at the index that its response named, with
the same outcome. A request without an idempotency key must appear at most once. A known `once` result needs no
entry, and must be the key's result at the index that its response named.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Any, NamedTuple

from chaos.harness.cluster import Cluster, Node
from chaos.harness.events import all_events
from chaos.harness.load.record import Request
from runstate_cluster.raft.state import ENTRY
from runstate_cluster.wal.archive import read_archive
from runstate_cluster.wal.log import LogEntry, Wal
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation

_SLICE = 500
_NOT_IN_THE_LOG = (204, 503, 507)  # nothing to deliver, no leader, no disk space
# With this argument, an operation stores no idempotency record, and a retry finds what the first attempt created.
_DEDUPLICATED_BY = {"scopes.create": "key", "messages.send": "workKey"}


def committed_log(cluster: Cluster) -> list[LogEntry]:
    """Return all committed entries as (command, index, term). The nodes must be stopped.

    Raises AssertionError if two nodes disagree at an index, or if an index is missing from all archives.
    """
    log: dict[int, LogEntry] = {}
    for node in cluster.all_nodes:  # only a removed node may have applied the earliest entries
        for entry in read_archive(cluster.archive / f"{node.id}.log"):
            known = log.setdefault(entry[1], entry)
            assert known == entry, (node.id, known, entry)
    for node in cluster.nodes:
        for entry in _wal_entries(node):
            # Entries after the last committed index were never acknowledged, so they may differ.
            assert log.get(entry[1], entry) == entry, (node.id, log[entry[1]], entry)
    assert sorted(log) == list(range(1, len(log) + 1)), "the archives have gaps"
    return [log[index] for index in sorted(log)]


def count_snapshot_installs(cluster: Cluster) -> int:
    """Return how many snapshots the nodes installed from a leader. Each install leaves a gap in an archive."""
    gaps = 0
    for node in cluster.nodes:
        indexes = [index for _, index, _ in read_archive(cluster.archive / f"{node.id}.log")]
        gaps += sum(later != earlier + 1 for earlier, later in pairwise(indexes))
    return gaps


def _wal_entries(node: Node) -> Iterator[LogEntry]:
    wal = Wal(str(node.data / "journal"))
    try:
        index = wal.first_index
        while some := wal.entries(index, _SLICE):
            yield from some
            index += len(some)
    finally:
        wal.close()


def once_state(body: dict[str, Any]) -> str:
    """Return the state of the `once` key in a response, or ACQUIRED if the response has no state."""
    return str(body.get("once", body).get("state", "ACQUIRED"))


class AppliedOperation(NamedTuple):
    """An operation in the log, with its arguments and outcome."""

    name: str
    arguments: dict[str, Any]
    status: int
    body: dict[str, Any]
    replayed: bool
    space: str

    @property
    def found_existing(self) -> bool:
        """Whether the request's own key matched an existing run or message, so that nothing was created."""
        return self.status == 200 and self.arguments.get(_DEDUPLICATED_BY.get(self.name, "")) is not None


class Replay:
    """A log replayed through a fresh state machine. `on_second` is called after the first entry of each second."""

    def __init__(self, log: Iterable[LogEntry], on_second: Callable[[Machine], None] = lambda _: None) -> None:
        self.machine = Machine()
        self.operations: dict[tuple[int, int], AppliedOperation] = {}  # by index and position
        self.keys: Counter[str] = Counter()  # successes by idempotency key, replays not counted
        self.applied_at: dict[str, tuple[int, int]] = {}  # by idempotency key, where it last had an effect
        # By run and key: the index of each completion with its result, and of each forget with no result.
        self._results: defaultdict[tuple[str, str], list[tuple[int, list[Any]]]] = defaultdict(list)
        for command, index, _ in log:
            if command[0] != ENTRY:
                continue
            entry = decode_entry(command[1:])
            second = self.machine.wall_now_ms // 1000
            applied = self.machine.apply(index, entry)
            if self.machine.wall_now_ms // 1000 > second:
                on_second(self.machine)
            for position, (data, outcome) in enumerate(zip(entry.operations, applied.outcomes, strict=True)):
                request = decode_operation(data)
                body = json.loads(outcome.body) if outcome.body else {}
                arguments = json.loads(request.arguments)
                decided = AppliedOperation(
                    request.name, arguments, outcome.status, body, outcome.replayed, request.space
                )
                self.record(index, position, decided)
                # Naturally idempotent operations and empty acquires or admissions store no idempotency record.
                acted = (request.name == "once.forget" or once_state(body) == "ACQUIRED") and outcome.status != 204
                if request.idempotency is not None and acted and outcome.status < 300 and not outcome.replayed:
                    self.applied_at[request.idempotency[0]] = index, position
                    self.keys[request.idempotency[0]] += not (
                        OPERATIONS[request.name].idempotent or decided.found_existing
                    )

    def record(self, index: int, position: int, applied: AppliedOperation) -> None:
        """Add the next operation of the log, and note its effect on `once` results."""
        self.operations[index, position] = applied
        if applied.status != 200 or applied.replayed:
            return
        sent, completed = applied.arguments, []
        if applied.name == "once.forget" and applied.body["state"] == "FORGOTTEN":
            self._results[sent["scopeId"], sent["key"]].append((index, []))
        elif applied.name == "once.complete":
            completed = [sent]
        elif applied.name == "calls.end":
            steps = zip(sent["steps"], applied.body["steps"], strict=True)
            completed = [step["completeOnce"] for step, ended in steps if "completeOnce" in ended]
        for one in completed:
            self._results[one["scopeId"], one["key"]].append((index, [one.get("result")]))

    def is_unlogged_result(self, one: Request) -> bool:
        """Return whether a request received a `once` result, and is not at the position that its response named."""
        if one.kind not in ("once.acquire", "call.begin") or one.body is None or once_state(one.reply) != "DONE":
            return False
        decided = self.operations.get((one.index, one.position))
        return decided is None or (decided.body, decided.arguments.get("holder")) != (one.reply, one.body["holder"])

    def _check_unlogged_result(self, one: Request) -> None:
        assert one.body is not None
        key = one.body["steps"][0]["once"]["key"] if one.kind == "call.begin" else one.body["key"]
        earlier = [result for index, result in self._results[one.body["scopeId"], key] if index <= one.index]
        assert earlier[-1:] == [[one.reply.get("once", one.reply)["result"]]], (one, earlier[-1:])

    def check_responses(self, requests: Iterable[Request]) -> None:
        """Assert that each write is at the log position that its response named, with the same outcome."""
        for one in requests:
            if one.method != "POST" or not one.status or one.status in _NOT_IN_THE_LOG:
                continue
            if self.is_unlogged_result(one):
                self._check_unlogged_result(one)
                continue
            decided = self.operations[one.index, one.position]
            assert decided.status == one.status, (one, decided)
            if one.succeeded:
                assert decided.body == one.reply, (one, decided)
            else:
                assert decided.body["error"]["code"] == one.code, (one, decided)

    def check_rejections(self, requests: Iterable[Request]) -> Iterator[str]:
        """Check that no request took effect after the log had rejected it, or had reported its `once` key as held."""
        for one in requests:
            rejected = one.status >= 400 or (one.kind == "once.acquire" and once_state(one.reply) == "HELD")
            applied_at = self.applied_at.get(one.key or "", (0, 0))
            if rejected and one.status not in _NOT_IN_THE_LOG and applied_at > (one.index, one.position):
                yield f"applied at {applied_at}, after the response {one.code or 'HELD'}: {one}"

    def check_no_duplicates(self, requests: Iterable[Request]) -> None:
        """Assert that each idempotency key succeeded once, and that each task ended once.

        A run requested without a key must have been created at most once, and not at all if the request was rejected.
        """
        twice = {key: count for key, count in self.keys.items() if count > 1}
        assert not twice, twice
        ends = {"task.succeeded", "task.failed", "task.cancelled", "task.expired"}
        ended = Counter(e.aggregate_id for e in all_events(self.machine.store) if e.type in ends)
        assert all(count == 1 for count in ended.values()), ended
        made = Counter(
            decided.arguments.get("name")
            for decided in self.operations.values()
            if decided.name == "scopes.create" and decided.status < 300 and not decided.replayed
        )
        for one in requests:
            if one.kind != "scope.create":
                continue
            assert one.body is not None
            count = made[one.body["name"]]
            least = 1 if one.succeeded else 0
            # An earlier attempt with an unknown outcome may have created it.
            most = 0 if one.status == 503 or (one.status == 507 and not one.faults) else 1
            assert least <= count <= most, (one, count)

    def check_claim_events(self, space_id: str, events: Iterable[dict[str, Any]]) -> None:
        """Assert that each claim acquired in the space has exactly one event, in log order."""
        acquired = [
            (decided.body["key"], decided.body["generation"])
            for decided in self.operations.values()
            if (decided.space, decided.name, decided.status) == (space_id, "claims.acquire", 201)
            and not decided.replayed
        ]
        emitted = [
            (event["payload"]["key"], event["payload"]["generation"])
            for event in events
            if event["type"] == "claim.acquired"
        ]
        assert emitted == acquired
