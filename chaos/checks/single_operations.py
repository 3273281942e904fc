"""Split bulk and merged requests into the single operations that they contain.

Each part keeps the interval of its request, so the checkers apply the same rules to it as to a request of its own.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from chaos.harness.load.record import Request


def single_operations(requests: Iterable[Request]) -> Iterator[Request]:
    """Yield the parts of each bulk or merged request, and any other request as it is."""
    for one in requests:
        yield from _split(one)


def _split(one: Request) -> Iterator[Request]:
    body, reply = one.body or {}, one.reply
    match one.kind:
        case "call.begin":
            (step,) = body["steps"]  # the load sends only the `once` step; the SDK workers send the others
            if one.succeeded:
                reply = reply["once"] if "once" in reply else reply["steps"][0]["once"]
            yield replace(one, kind="once.acquire", body=step["once"], reply=reply)
        case _ if one.status != 200:
            yield one
        case "call.end":
            for step, ended in zip(body["steps"], reply["steps"], strict=True):
                yield _part(one, "once.complete", step["completeOnce"], ended.get("completeOnce", ended))
        case "task.submit-many":
            for task, submitted in zip(body["tasks"][: len(reply["tasks"])], reply["tasks"], strict=True):
                yield _part(one, "task.submit", task, submitted)
        case "task.admit-many":
            assert 1 <= len(reply["tasks"]) <= body["maxTasks"], one
            for task in reply["tasks"]:
                yield _part(one, "task.admit", body, task)
        case "task.complete-many":
            for sent, ended in zip(body["messages"][: len(reply["messages"])], reply["messages"], strict=True):
                assert sent["messageId"] == ended["messageId"], one
                yield _part(one, "task.complete", sent, ended)
        case "task.watch":
            for event in reply["events"]:
                task = event.get("task", {})
                assert (task.get("id"), task.get("state")) == (event["aggregate"]["id"], "SUCCEEDED"), event
                yield _part(one, "task.read", None, task)
        case _:
            yield one


def _part(whole: Request, kind: str, body: dict[str, Any] | None, reply: dict[str, Any]) -> Request:
    if "errorCode" in reply:
        return replace(whole, kind=kind, body=body, status=409, reply={"error": {"code": reply["errorCode"]}})
    return replace(whole, kind=kind, body=body, reply=reply)
