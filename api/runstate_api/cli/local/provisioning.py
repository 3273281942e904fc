"""Make a started local cluster ready for clients.

This bootstraps the cluster, waits for the nodes and the current feature level, and makes sure that `DIR/env` has a
valid API key. Each step is idempotent, so the next start completes an interrupted one.
"""

import asyncio
import math
import time
from collections.abc import Callable

from runstate_api.cli.admin.feature_level import describe_raise
from runstate_api.cli.client.env_file import (
    API_KEY,
    BASE_URL,
    CA_FILE,
    ENDPOINTS,
    OPERATOR_KEY,
    SPACE_ID,
    read_environment_file,
    write_environment_file,
)
from runstate_api.cli.client.http import (
    ClusterUnavailableError,
    UnreachableError,
    new_key,
    operator_call,
    operator_list,
    request,
)
from runstate_api.cli.client.readiness import probe
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.local.directory import LocalCluster
from runstate_statemachine.core.declarations import Permission
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from runstate_statemachine.tenancy.api_keys import PERMISSIONS_DEFAULT
lazy from runstate_cluster.bootstrap.genesis import BootstrapError, bootstrap

SPACE_NAME = "default"

# How long to wait for all nodes before continuing with a quorum.
ALL_READY_SECONDS = 20.0
_PROBE_PAUSE_SECONDS = 0.1
_REMIND_SECONDS = 10.0

Report = Callable[[str], None]


async def prepare(local: LocalCluster, report: Report, *, patience_seconds: float = 0) -> dict[str, str]:
    """Prepare the cluster and return the variables to export, without the operator key. Raises CommandError.

    It waits for the nodes without a limit, because a busy machine can take minutes to start them. It says so after
    `patience_seconds`.
    """
    if local.state.cluster_id is None:
        report("bootstrapping")
        local.state.cluster_id = await _bootstrap(local)
        local.save()
    await _wait_until_ready(local, report, patience_seconds)
    values = await asyncio.to_thread(_ensure_environment, local)
    return {name: value for name, value in values.items() if name != OPERATOR_KEY}


async def _bootstrap(local: LocalCluster) -> str:
    try:
        # A new directory has a new operator key and no API keys, so no client of another cluster can use this one.
        peers = {member.id: member.peer_address for member in local.members}
        return await bootstrap(peers, timeout_seconds=math.inf, quiet_seconds=0)
    except BootstrapError as error:
        raise CommandError(str(error)) from None


async def _wait_until_ready(local: LocalCluster, report: Report, patience_seconds: float) -> None:
    began = time.monotonic()
    last_line, reported_at = "", began
    while True:
        probes = await asyncio.gather(*(asyncio.to_thread(probe, member.url) for member in local.members))
        waiting = [
            f"{member.id} ({found.problem})"
            for member, found in zip(local.members, probes, strict=True)
            if found.problem
        ]
        # A ready node has a leader, and so a quorum. Counting nodes would include those that were removed.
        has_quorum = len(waiting) < len(probes)
        if waiting and not (time.monotonic() - began > ALL_READY_SECONDS and has_quorum):
            line = f"waiting for {', '.join(waiting)}"
        elif obstacle := await asyncio.to_thread(_why_not_raised, local):
            line = f"waiting for feature level {FEATURE_LEVEL}: {obstacle}"
        else:
            if waiting:
                report(f"continuing without {', '.join(waiting)}; check progress with `runstate status`")
            return
        is_news = line != last_line or time.monotonic() - reported_at > _REMIND_SECONDS
        if is_news and time.monotonic() - began >= patience_seconds:
            report(line)
            last_line, reported_at = line, time.monotonic()
        await asyncio.sleep(_PROBE_PAUSE_SECONDS)


def _why_not_raised(local: LocalCluster) -> str:
    """Return why the leader has not yet raised the cluster to the level that clients need, or "" if it has."""
    operator = Connection(tuple(member.url for member in local.members), local.operator_key)
    try:
        view = operator_call(operator, "GET", "/admin/v1/cluster")
    except ClusterUnavailableError as error:
        return str(error)
    return describe_raise(view) if view["featureLevel"] < FEATURE_LEVEL else ""


def _ensure_environment(local: LocalCluster) -> dict[str, str]:
    """Create the space and the API key if they are missing or invalid, and write `DIR/env`."""
    endpoints = tuple(member.url for member in local.members)
    operator = Connection(endpoints, local.operator_key)
    old = read_environment_file(local.environment_path)
    key, space_id = old.get(API_KEY), old.get(SPACE_ID)
    if not key or not space_id or not is_valid_key(endpoints, key, space_id):
        space_id = _ensure_space(local, operator)
        permissions = [*PERMISSIONS_DEFAULT, Permission.CONTENT]
        settings: dict[str, object] = {"name": "runstate up", "permissions": permissions}
        created = new_key(operator, f"/admin/v1/spaces/{space_id}/keys", settings)
        key = str(created["key"])
    values = {
        BASE_URL: endpoints[0],
        ENDPOINTS: ",".join(endpoints),
        API_KEY: key,
        SPACE_ID: space_id,
        OPERATOR_KEY: local.operator_key,
        **({} if local.https is None else {CA_FILE: str(local.https.authority)}),
    }
    write_environment_file(local.environment_path, values)
    return values


def is_valid_key(endpoints: tuple[str, ...], key: str, space_id: str) -> bool:
    """Return whether the key is valid for the space. Raises CommandError if no node is available."""
    failures = []
    for endpoint in endpoints:
        try:
            response = request(endpoint, "GET", "/v1/whoami", key=key)
        except UnreachableError as error:
            failures.append(f"{endpoint}: {error}")
            continue
        if response.status == 200:
            return bool(response.body.get("spaceId") == space_id)
        if response.status < 500:
            return False
        failures.append(f"{endpoint}: {response.error}")
    raise CommandError("\n  ".join(["failed to check the API key in the env file:", *failures]))


def _ensure_space(local: LocalCluster, operator: Connection) -> str:
    spaces = operator_list(operator, "/admin/v1/spaces", "spaces")
    known = {str(space["id"]) for space in spaces}
    if local.state.space_id not in known:
        named = [str(space["id"]) for space in spaces if space["name"] == SPACE_NAME]
        local.state.space_id = (
            named[0] if named else str(operator_call(operator, "POST", "/admin/v1/spaces", {"name": SPACE_NAME})["id"])
        )
        local.save()
    assert local.state.space_id is not None
    return local.state.space_id
