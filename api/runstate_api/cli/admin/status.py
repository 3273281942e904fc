"""`runstate status`: show the health of each node, even when some are down.

The command queries `/readyz` on every known node, so it can report which ones are unreachable. With the operator key,
it also gets the member list and each member's replication lag from the leader.

Behind a reverse proxy, the nodes' own addresses may be unreachable or lead elsewhere. The command then does not call
them, and shows the other members as the responding node sees them.

Exit status:
    0: The cluster is healthy.
    1: A node is down, not ready, far behind or a learner, or the cluster lacks disk space or memory for new work.
    2: There is no leader.
"""

import argparse
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from runstate_api.cli.admin.feature_level import describe_upgrade
from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.readiness import Probe, probe
from runstate_api.cli.client.settings import Connection, add_connection_options, find_connection
from runstate_api.cli.core.durations import format_duration
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands
from runstate_statemachine.schema.types import time_text

HEALTHY, DEGRADED, NO_LEADER = 0, 1, 2

EXPIRES_SOON = timedelta(days=30)

# A healthy follower is a batch or two behind. A lag above this many entries counts as degraded.
FAR_BEHIND_ENTRIES = 5_000

# A clock with a larger offset is excluded from the cluster's time.
CLOCK_SKEW_MAX_MS = 2_000

# The `problem` of a learner in `--json` output, which scripts may match. The table shows "learner".
LEARNER_PROBLEM = "does not count"


class Row(msgspec.Struct, frozen=True, rename="camel"):
    """A node's row in the table and in `--json` output. None means unknown. `counts` is whether the node is a voter."""

    node: str | None
    role: str | None
    term: int | None
    commit: int | None
    applied: int | None
    lag: int | None
    free_bytes: int | None
    clock_offset_ms: int | None
    address: str
    problem: str
    counts: bool | None = None
    certificate_expires_at: str | None = None
    https_certificate_expires_at: str | None = None
    memory: dict[str, Any] | None = None


class ClusterDetails(msgspec.Struct, frozen=True):
    """Cluster details that require the operator key.

    Attributes:
        notice: Why some or all of the details are unavailable.
        rejection: Why the cluster is rejecting new work, if it is.
        backup: A line about the age of the last backup, or "" if backups are not scheduled.
        upgrade: A line about an unfinished upgrade, or "" if there is none.
    """

    members: list[dict[str, Any]] = []
    notice: str = ""
    rejection: str | None = None
    backup: str = ""
    upgrade: str = ""


def register(commands: Commands) -> None:
    status = commands.add_parser(
        "status",
        help="show the role and health of each node",
        description="Show the role and health of each node. With the operator key, also show replication lag and free "
        "disk space. Exit status: 0 healthy, 1 degraded, 2 no leader.",
    )
    status.add_argument("--json", action="store_true", help="print the status as JSON")
    add_connection_options(status)
    status.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    probes = _probe_all(connection, connection.endpoints)
    relayed = any(found.relayed for found in probes)
    if not relayed:
        probes += _probe_all(connection, _unprobed_leader(probes))
    details = _fetch_details(connection, probes)
    if relayed:
        responding = {found.body.get("node") for found in probes}
        probes += [_as_reported(member) for member in details.members if member["id"] not in responding]
    else:
        asked = {found.endpoint for found in probes}
        probes += _probe_all(
            connection, [member["url"] for member in details.members if member["url"] and member["url"] not in asked]
        )
        listed = {_find_member(found, probes, details.members).get("id") for found in probes}
        if all(found.reachable for found in probes) or None not in listed:  # each endpoint's member is known
            probes += [_as_reported(member) for member in details.members if member["id"] not in listed]
    rows = [_row(found, _find_member(found, probes, details.members)) for found in probes]
    verdict = _exit_status(rows, _has_leader(probes), details)
    if arguments.json:
        print(
            json.dumps(
                {"nodes": msgspec.to_builtins(rows), "refusesNewWork": details.rejection, "verdict": verdict}, indent=2
            )
        )
    else:
        print(_format_table(rows))
        for line in _notes(rows, verdict, details):
            print(line)
    return verdict


def _probe_all(connection: Connection, endpoints: Sequence[str]) -> list[Probe]:
    with ThreadPoolExecutor(max_workers=max(1, len(endpoints))) as threads:
        return list(threads.map(lambda endpoint: probe(endpoint, connection.proxy), endpoints))


def _as_reported(member: dict[str, Any]) -> Probe:
    """Describe a member by what another node reports, instead of by its own response."""
    connected = member["connected"]
    body = {"node": member["id"], "role": member["state"] if connected else None}
    return Probe(member["url"] or "", reachable=connected, problem="" if connected else "not connected", body=body)


def _fetch_details(connection: Connection, probes: Sequence[Probe]) -> ClusterDetails:
    if not _has_leader(probes):
        return ClusterDetails()
    if connection.operator_key is None:
        return ClusterDetails(notice="to see replication lag, pass --operator-key-file or set RUNSTATE_OPERATOR_KEY")
    # Send the key only to the configured endpoints, never to addresses that nodes report. Prefer the leader: a
    # follower's view is slightly stale and does not say whether new work is rejected.
    leader = next((found for found in _in_latest_term(probes) if found.body.get("role") == "leader"), None)
    at_leader = leader is not None and leader.endpoint in connection.endpoints
    ready = tuple(found.endpoint for found in probes if found.is_serving and found.endpoint in connection.endpoints)
    asked = (leader.endpoint,) if leader is not None and at_leader else ready or connection.endpoints
    try:
        view = operator_call(msgspec.structs.replace(connection, endpoints=asked), "GET", "/admin/v1/cluster")
    except CommandError as error:
        return ClusterDetails(notice=f"failed to get replication lag: {error}")
    at_leader = at_leader and view["node"] == view["leader"]  # a load balancer may have picked another node
    notice = "" if at_leader else "to see whether new work is rejected, add the leader's address to the endpoints"
    others = [endpoint for endpoint in ready if endpoint != asked[0]]
    backup = _describe_last_backup(view, connection, others)
    return ClusterDetails(view["members"], notice, view["refusesNewWork"], backup, describe_upgrade(view))


def _describe_last_backup(view: dict[str, Any], connection: Connection, others: Sequence[str]) -> str:
    """Describe the age of the last backup. Each node sees only its own `backup_directory`, so query the others too."""
    if view["backupMinutes"] is None:
        return ""
    taken = [view["lastBackupAt"]]
    for endpoint in others:
        with suppress(CommandError):  # the node may have gone down since the probe
            apart = msgspec.structs.replace(connection, endpoints=(endpoint,))
            taken.append(operator_call(apart, "GET", "/admin/v1/cluster")["lastBackupAt"])
    last = max((datetime.fromisoformat(at) for at in taken if at is not None), default=None)
    if last is None:
        return "no scheduled backup has been taken yet"
    old = datetime.now(UTC) - last
    late = (
        " and the next is overdue; check the nodes' logs" if old > 2 * timedelta(minutes=view["backupMinutes"]) else ""
    )
    return f"the last backup is {format_duration(old.total_seconds())} old{late}"


def _in_latest_term(probes: Sequence[Probe]) -> list[Probe]:
    """Return the nodes in the highest term seen. A leader of an older term has been deposed without knowing it."""
    newest = max((found.body.get("term", 0) for found in probes), default=0)
    return [found for found in probes if found.reachable and found.body.get("term") == newest]


def _unprobed_leader(probes: Sequence[Probe]) -> list[str]:
    """Return the leader's address as reported by other nodes, in a list that is empty if it was already probed."""
    reported = [str(url) for found in _in_latest_term(probes) if (url := found.body.get("leaderUrl"))]
    return [url for url in reported[:1] if url not in {found.endpoint for found in probes}]


def _has_leader(probes: Sequence[Probe]) -> bool:
    """Return whether a leader responded, or a ready node follows a leader that is unreachable from here."""
    return any(
        found.body.get("role") == "leader" or (found.is_serving and found.body.get("leader") is not None)
        for found in _in_latest_term(probes)
    )


def _row(found: Probe, member: dict[str, Any]) -> Row:
    body, ends_at = found.body, found.certificate_expires_at
    # Until the leader hears from a node, it reports a match index of 0, so the lag is meaningless.
    is_known = found.reachable or member.get("match") != 0
    return Row(
        node=body.get("node") or member.get("id"),
        role=body.get("role"),
        term=body.get("term"),
        commit=body.get("commit"),
        applied=body.get("applied"),
        lag=member.get("lag") if is_known else None,
        free_bytes=member.get("freeBytes"),
        clock_offset_ms=member.get("clockOffsetMs"),
        address=found.endpoint,
        problem=LEARNER_PROBLEM if found.is_learner else found.problem,
        counts=False if found.is_learner else member.get("counts"),
        certificate_expires_at=member.get("certificateExpiresAt"),
        https_certificate_expires_at=None if ends_at is None else time_text(int(ends_at * 1000)),
        memory=member.get("memory"),
    )


def _find_member(found: Probe, probes: Sequence[Probe], members: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the member at an endpoint, or {} if it is ambiguous. The leader drops a disconnected member's URL."""
    responding = {other.body.get("node") for other in probes if other.reachable}
    if found.reachable or "node" in found.body:
        fitting = [member for member in members if member["id"] == found.body.get("node")]
    else:
        fitting = [member for member in members if member["id"] not in responding]
        fitting = [member for member in fitting if member["url"] == found.endpoint] or fitting
    return fitting[0] if len(fitting) == 1 else {}


def _exit_status(rows: Sequence[Row], is_led: bool, details: ClusterDetails) -> int:
    if not is_led:
        return NO_LEADER
    is_degraded = any(row.problem or (row.lag or 0) > FAR_BEHIND_ENTRIES for row in rows)
    return DEGRADED if is_degraded or details.rejection is not None else HEALTHY


def _format_table(rows: Sequence[Row]) -> str:
    cells = [
        (
            row.node,
            row.role,
            row.term,
            row.commit,
            row.applied,
            row.lag,
            None if row.free_bytes is None else _size(row.free_bytes),
            row.address,
            "learner" if row.problem == LEARNER_PROBLEM else row.problem or "yes",
        )
        for row in sorted(rows, key=lambda row: (row.node or "", row.address))
    ]
    return table(("NODE", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG", "FREE", "ADDRESS", "READY"), cells)


def _size(count: int) -> str:
    """Format a byte count in MiB, or in GiB from 10 GiB."""
    return f"{count >> 20}MiB" if count < 10 << 30 else f"{count >> 30}GiB"


def _format_offset(offset_ms: int) -> str:
    return f"{abs(offset_ms) / 1000:.1f} s {'ahead of' if offset_ms > 0 else 'behind'}"


def _notes(rows: Sequence[Row], verdict: int, details: ClusterDetails) -> list[str]:
    remarks = [details.notice] if details.notice else []
    down = [row.node or row.address for row in rows if row.problem]
    if all(row.term is None for row in rows):
        remarks.append("no node is reachable: check that the nodes are running and that the endpoints are correct")
    elif verdict == NO_LEADER:
        remarks.append(f"no leader: {len(rows) - len(down)} of {len(rows)} nodes are ready; a quorum is required")
    elif down:
        remarks.append(f"degraded: {', '.join(down)}")
    if details.rejection is not None:
        remarks.append(f"new work is rejected: {details.rejection}")
    for row in rows:
        if (memory := row.memory) is not None and memory["pressure"] != "OK":
            remarks.append(
                f"{row.node}: memory is {memory['pressure'].lower()}, {_size(memory['usedBytes'])} of "
                f"{_size(memory['limitBytes'])} ({memory['source']}); finish or purge work, or raise that limit; if "
                "the work is gone, restart the node"
            )
    remarks += filter(None, (details.backup, details.upgrade))
    memberships = {member["id"]: member["membership"] for member in details.members}
    unused = [row.address for row in rows if row.node not in memberships]
    if memberships and unused and memberships.keys() <= {row.node for row in rows}:
        remarks.append(f"no member is at {', '.join(unused)}: take nodes that are not members out of the endpoints")
    for row in rows:
        if memberships.get(row.node) == "learner":
            remarks.append(f"{row.node} is a learner, and becomes a voter when it is running and has caught up")
        elif memberships.get(row.node) == "leaving":
            remarks.append(f"{row.node} is being removed")
        elif row.counts is False:
            remarks.append(
                f"{row.node} is a learner with a new disk: when it has no lag, run `runstate node admit {row.node}`"
            )
    for row in rows:
        if abs(row.clock_offset_ms or 0) > CLOCK_SKEW_MAX_MS:
            remarks.append(
                f"{row.node}: clock is {_format_offset(row.clock_offset_ms or 0)} the cluster's time; check its time "
                "synchronization"
            )
    soon = datetime.now(UTC) + EXPIRES_SOON
    for row in rows:
        ends = {"peer": row.certificate_expires_at, "HTTPS": row.https_certificate_expires_at}
        for which, ends_at in ends.items():
            if ends_at is not None and datetime.fromisoformat(ends_at) < soon:
                remarks.append(f"{row.node}: {which} certificate expires at {ends_at}; renew it with `runstate certs`")
    return remarks
