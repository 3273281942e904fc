"""`runstate status`: how a cluster does, as a table, also when parts of it are down.

Every known node is asked by itself what it is (`/readyz`), so the table says which node does not answer. With an
operator key the leader adds what only it knows: all members, and how far each one's log is.
Exit status: 0 all is well, 1 the cluster works but a node is down, not ready, far behind or does not count, or new work
is refused for want of disk space, 2 there is no leader.
"""

import argparse
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import msgspec

from runstate_api.cli.admin.feature_level import upgrade_of
from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.readiness import Probe, probe
from runstate_api.cli.client.settings import Connection, add_connection_options, find_connection
from runstate_api.cli.core.durations import span
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import table
from runstate_statemachine.schema.types import time_text

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

ALL_WELL, DEGRADED, NO_LEADER = 0, 1, 2

EXPIRES_SOON = timedelta(days=30)

# A follower is a batch or two behind at any moment; more than this many entries is a follower in trouble.
FAR_BEHIND_ENTRIES = 5_000

# A clock that is further from the others takes no part in what time it is.
WRONG_CLOCK_MS = 2_000


class Row(msgspec.Struct, frozen=True, rename="camel"):
    """One node as the table has it; None is what nobody could tell."""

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


class Told(msgspec.Struct, frozen=True):
    """What the leader tells operators. complaint: why that could not be had. refusal: why it takes no new work.
    backup: how old the last backup is, "" where none are taken. upgrade: how far one is, "" when there is none."""

    members: list[dict[str, Any]] = []
    complaint: str = ""
    refusal: str | None = None
    backup: str = ""
    upgrade: str = ""


def register(commands: "Commands") -> None:
    status = commands.add_parser(
        "status",
        help="show the nodes of a cluster and how they do",
        description="Exit status: 0 all is well, 1 degraded, 2 no leader.",
    )
    status.add_argument("--json", action="store_true", help="print the rows as JSON")
    add_connection_options(status)
    status.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    probes = _ask(connection.endpoints)
    probes += _ask(_led_from(probes))
    told = _told(connection, probes)
    asked = {found.endpoint for found in probes}
    probes += _ask([member["url"] for member in told.members if member["url"] and member["url"] not in asked])
    rows = [_row(found, _known_as(found, probes, told.members)) for found in probes]
    verdict = _verdict(rows, _is_led(probes), told)
    if arguments.json:
        print(
            json.dumps(
                {"nodes": msgspec.to_builtins(rows), "refusesNewWork": told.refusal, "verdict": verdict}, indent=2
            )
        )
    else:
        print(_shown(rows))
        for line in _remarks(rows, verdict, told):
            print(line)
    return verdict


def _ask(endpoints: Sequence[str]) -> list[Probe]:
    with ThreadPoolExecutor(max_workers=max(1, len(endpoints))) as threads:
        return list(threads.map(probe, endpoints))


def _told(connection: Connection, probes: Sequence[Probe]) -> Told:
    if not _is_led(probes):
        return Told()
    if connection.operator_key is None:
        return Told(complaint="how far each log is: the leader tells it to the operator key alone")
    # The key goes to the addresses alone that it was given for, not to those that nodes tell. What a follower knows of
    # the others is what the leader told it a moment ago, and whether new work is refused is no part of that.
    leader = next((found for found in _newest(probes) if found.said.get("role") == "leader"), None)
    at_leader = leader is not None and leader.endpoint in connection.endpoints
    ready = tuple(found.endpoint for found in probes if not found.problem and found.endpoint in connection.endpoints)
    asked = (leader.endpoint,) if leader is not None and at_leader else ready or connection.endpoints
    try:
        view = operator_call(msgspec.structs.replace(connection, endpoints=asked), "GET", "/admin/v1/cluster")
    except CommandError as error:
        return Told(complaint=f"how far each log is could not be had: {error}")
    complaint = "" if at_leader else "whether new work is refused: the leader alone tells it, give its address as well"
    others = [endpoint for endpoint in ready if endpoint != asked[0]]
    backup = _backed_up(view, connection, others)
    return Told(view["members"], complaint, view["refusesNewWork"], backup, upgrade_of(view))


def _backed_up(view: dict[str, Any], connection: Connection, others: Sequence[str]) -> str:
    """view: of the node that was asked. It knows its own `backup_directory` alone, so others are asked for theirs."""
    if view.get("backupMinutes") is None:
        return ""
    taken = [view["lastBackupAt"]]
    for endpoint in others:
        with suppress(CommandError):  # a node that has gone meanwhile
            apart = msgspec.structs.replace(connection, endpoints=(endpoint,))
            taken.append(operator_call(apart, "GET", "/admin/v1/cluster")["lastBackupAt"])
    last = max((datetime.fromisoformat(at) for at in taken if at is not None), default=None)
    if last is None:
        return "no backup was taken yet"
    old = datetime.now(UTC) - last
    late = ", and should not be: see the nodes' logs" if old > 2 * timedelta(minutes=view["backupMinutes"]) else ""
    return f"the last backup is {span(old.total_seconds())} old{late}"


def _newest(probes: Sequence[Probe]) -> list[Probe]:
    """The nodes in the newest term that any of them knows. One that leads an older term has not noticed yet."""
    newest = max((found.said.get("term", 0) for found in probes), default=0)
    return [found for found in probes if found.reachable and found.said.get("term") == newest]


def _led_from(probes: Sequence[Probe]) -> list[str]:
    """The address of a leader that is not among those asked, as the others tell it: one at most."""
    told = [str(url) for found in _newest(probes) if (url := found.said.get("leaderUrl"))]
    return [url for url in told[:1] if url not in {found.endpoint for found in probes}]


def _is_led(probes: Sequence[Probe]) -> bool:
    """Whether a leader answered, or a node that is ready follows one that cannot be asked from here."""
    return any(
        found.said.get("role") == "leader" or (not found.problem and found.said.get("leader") is not None)
        for found in _newest(probes)
    )


def _row(found: Probe, member: dict[str, Any]) -> Row:
    said, ends_at = found.said, found.certificate_ends_at
    # A leader knows how far the log of a node is once it heard of it; until then it takes it for an empty one.
    is_known = found.reachable or member.get("match") != 0
    return Row(
        node=said.get("node") or member.get("id"),
        role=said.get("role"),
        term=said.get("term"),
        commit=said.get("commit"),
        applied=said.get("applied"),
        lag=member.get("lag") if is_known else None,
        free_bytes=member.get("freeBytes"),
        clock_offset_ms=member.get("clockOffsetMs"),
        address=found.endpoint,
        problem=found.problem or ("does not count" if member.get("counts") is False else ""),
        counts=member.get("counts"),
        certificate_expires_at=member.get("certificateExpiresAt"),
        https_certificate_expires_at=None if ends_at is None else time_text(int(ends_at * 1000)),
    )


def _known_as(found: Probe, probes: Sequence[Probe], members: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """The member behind an endpoint, {} when nobody can tell. The leader forgets where a node was that it lost."""
    answering = {other.said.get("node") for other in probes if other.reachable}
    if found.reachable:
        fitting = [member for member in members if member["id"] == found.said.get("node")]
    else:
        fitting = [member for member in members if member["id"] not in answering]
        fitting = [member for member in fitting if member["url"] == found.endpoint] or fitting
    return fitting[0] if len(fitting) == 1 else {}


def _verdict(rows: Sequence[Row], is_led: bool, told: Told) -> int:
    if not is_led:
        return NO_LEADER
    in_trouble = any(row.problem or (row.lag or 0) > FAR_BEHIND_ENTRIES for row in rows)
    return DEGRADED if in_trouble or told.refusal is not None else ALL_WELL


def _shown(rows: Sequence[Row]) -> str:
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
            row.problem or "yes",
        )
        for row in sorted(rows, key=lambda row: (row.node or "", row.address))
    ]
    return table(("NODE", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG", "FREE", "ADDRESS", "READY"), cells)


def _size(count: int) -> str:
    """Bytes as people read them: in MiB below ten GiB."""
    return f"{count >> 20}MiB" if count < 10 << 30 else f"{count >> 30}GiB"


def _off(offset_ms: int) -> str:
    return f"{abs(offset_ms) / 1000:.1f} s {'ahead of' if offset_ms > 0 else 'behind'}"


def _remarks(rows: Sequence[Row], verdict: int, told: Told) -> list[str]:
    remarks = [told.complaint] if told.complaint else []
    down = [row.node or row.address for row in rows if row.problem]
    if all(row.term is None for row in rows):
        remarks.append("no node answers: are they started, and are these their addresses?")
    elif verdict == NO_LEADER:
        remarks.append(f"no leader: {len(rows) - len(down)} of {len(rows)} nodes are ready; a majority is needed")
    elif down:
        remarks.append(f"degraded: {', '.join(down)}")
    if told.refusal is not None:
        remarks.append(f"new work is refused: {told.refusal}")
    remarks += filter(None, (told.backup, told.upgrade))
    for row in rows:
        if row.counts is False:
            remarks.append(f"{row.node} has a new disk: once it has no lag, `runstate node admit {row.node}`")
    for row in rows:
        if abs(row.clock_offset_ms or 0) > WRONG_CLOCK_MS:
            remarks.append(
                f"{row.node}: its clock is {_off(row.clock_offset_ms or 0)} the cluster's time, set it right"
            )
    soon = datetime.now(UTC) + EXPIRES_SOON
    for row in rows:
        ends = {"the certificate": row.certificate_expires_at, "what clients see": row.https_certificate_expires_at}
        for which, ends_at in ends.items():
            if ends_at is not None and datetime.fromisoformat(ends_at) < soon:
                remarks.append(f"{which} of {row.node} ends at {ends_at}: replace it before (`runstate certs`)")
    return remarks
