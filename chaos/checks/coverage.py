"""Check that a run used bulk requests, merged requests, known results and segments of finished records.

The SDKs can fall back to single requests, with the same results. The other checks would then pass without testing these
paths.
"""

from collections.abc import Iterable, Iterator, Sequence

from prometheus_client.parser import text_string_to_metric_families

from chaos.checks.single_operations import single_operations
from chaos.harness.committed_log import AppliedOperation, Replay
from chaos.harness.load.record import Request
from chaos.workloads import gather
from chaos.workloads.node_worker import is_node
from chaos.workloads.stacks import DECORATORS

SDK_PATHS = (
    "submitted several jobs with one request",
    "admitted several jobs with one request",
    "completed several jobs with one request",
    "began all decorators of a call with one request",
    "ended several decorators of a call with one request",
)
_SUBMIT, _ADMIT, _COMPLETE, _BEGIN, _END = SDK_PATHS


def check_sdk_paths(operations: Iterable[AppliedOperation], *, with_node: bool) -> Iterator[str]:
    """Check that each SDK used each path. `operations` are those of the workers' space, in log order."""
    used = {(path, is_node(worker)) for path, worker in _sdk_paths(operations)}
    for in_node in (False, True) if with_node else (False,):
        for path in SDK_PATHS:
            if (path, in_node) not in used:
                yield f"no {'Node' if in_node else 'Python'} worker {path}"


def _sdk_paths(operations: Iterable[AppliedOperation]) -> Iterator[tuple[str, str]]:
    """Yield each use of a path, with a name that starts with that of the worker."""
    holders: dict[str, str] = {}  # by token
    for one in operations:
        if one.status != 200:
            continue
        sent, body = one.arguments, one.body
        match one.name:
            case "groups.submit-many" if len(body["tasks"]) == gather.JOBS:
                yield _SUBMIT, sent["tasks"][0]["input"]
            case "tasks.admit-many":
                holders |= {task["token"]: sent["holder"] for task in body["tasks"]}
                if len(body["tasks"]) > 1:
                    yield _ADMIT, sent["holder"]
            case "messages.complete-many" if sum("errorCode" not in item for item in body["messages"]) > 1:
                yield from ((_COMPLETE, holders[m["token"]]) for m in sent["messages"] if m["token"] in holders)
            case "calls.begin" if len(body["steps"]) == DECORATORS:
                holders[body["steps"][0]["once"]["token"]] = sent["holder"]
                yield _BEGIN, sent["holder"]
            case "calls.end" if sum("errorCode" not in step for step in body["steps"]) > 1:
                token = (sent["steps"][-1].get("completeOnce") or {}).get("token")
                if token in holders:
                    yield _END, holders[token]


def check_http_paths(replay: Replay, requests: Sequence[Request]) -> Iterator[str]:
    """Check that the load generators received known results and watched results, and used each bulk operation."""
    unlogged = {one.kind for one in requests if replay.is_unlogged_result(one)}
    for kind in ("once.acquire", "call.begin"):
        if kind not in unlogged:
            yield f"no {kind} request received a known result without a log entry"
    if not any(one.reply.get("state") == "FORGOTTEN" for one in requests):
        yield "no once.forget request forgot a result"
    for kind in ("call.end", "task.submit-many", "task.admit-many", "task.complete-many", "task.watch"):
        if not any(part.kind != kind for part in single_operations(one for one in requests if one.kind == kind)):
            yield f"no {kind} request had an effect or a result"


def check_segments(metrics_pages: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Check that each node keeps finished records in segments, given its name and its `/metrics` page."""
    for node, page in metrics_pages:
        families = {family.name: family for family in text_string_to_metric_families(page)}
        if not families["runstate_raft_image_segment_records"].samples[0].value:
            yield f"{node} keeps no finished record in a segment"
