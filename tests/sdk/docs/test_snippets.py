"""The examples from the released clients' guides, stored in `snippets/`, run unchanged.

Each test supplies the functions that a guide leaves undefined, such as `research_company`, and records their calls.
"""

import ast
import asyncio
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

import runstate
import runstate.testing
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import AsyncRunstate, Runstate
from runstate.testing import Server

SNIPPETS = Path(__file__).with_name("snippets")


@pytest.fixture
def server() -> Iterator[Server]:
    """An empty server for each test, because two guides declare one name with different capacities."""
    with runstate.testing.server() as made:
        yield made


def lines(name: str) -> list[str]:
    """Return the lines of a snippet that collects a guide's inline expressions."""
    return (SNIPPETS / f"{name}.txt").read_text().splitlines()


def run(name: str, names: dict[str, Any]) -> Any:
    """Run a snippet in this namespace. If it has a top-level `await`, the caller must await the result."""
    path = SNIPPETS / f"{name}.txt"
    code = compile(path.read_text(), path, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return eval(code, names)


class Noted:
    """A substitute for a reader's function, which records its arguments and returns a fixed value."""

    def __init__(self, result: Any = None) -> None:
        self.calls: list[Any] = []
        self._result = result

    async def __call__(self, given: Any) -> Any:
        self.calls.append(given)
        return self._result


def test_claim_guide_runs(server: Server) -> None:
    research_company = Noted()
    asyncio.run(run("own_a_key", {"research_company": research_company}))
    (lease,) = research_company.calls
    assert lease.key == "company:acme"


def test_quota_and_pool_guide_runs(server: Server, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    """Run the guide to quotas and pools from the start, as one program."""
    search_api, render_page = Noted(["acme raises"]), Noted("<html>")
    asked: list[httpx.Request] = []

    async def refuse(transport: httpx.AsyncHTTPTransport, request: httpx.Request) -> httpx.Response:
        asked.append(request)
        return httpx.Response(429, headers={"retry-after": "17"})

    async def main() -> None:
        async with AsyncRunstate() as rs:
            names = {"rs": rs, "run": await rs.scopes.create(), "search_api": search_api, "render_page": render_page}
            await run("take_units", names)
            assert names["results"] == ["acme raises"]
            await run("try_to_take", names)
            await run("cool_down", names)
            await run("try_to_take", names)
            assert (await names["run"].quota("search-api").status())["cooldownUntil"] is not None
            await run("hold_a_slot", names)
            assert names["html"] == "<html>"

    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", refuse)
    server.advance(61 - time.time() % 60)  # so that the window of the quota does not end during the test
    asyncio.run(main())
    assert [str(request.url) for request in asked] == ["https://search.example.com/v1/query?q=acme"]
    assert search_api.calls == ["acme funding rounds"]
    assert render_page.calls == ["https://example.com/pricing"]
    assert capsys.readouterr().out.splitlines() == [
        "97 units left in this window",
        "search budget for this window is used up, skipping enrichment",
    ]


def test_admission_guide_runs(server: Server, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    """The producer and the endless worker of the guide to admission."""
    urls = ["a", "bb", "broken"]
    working: list[Any] = []

    async def submit() -> str:
        async with AsyncRunstate() as rs:
            names: dict[str, Any] = {"rs": rs, "urls": urls}
            await run("submit_with_needs", names)
            return str(names["run"].id)

    async def render_page(url: str) -> str:
        working[:] = [asyncio.get_running_loop(), asyncio.current_task()]
        if url == "broken":
            raise LookupError(url)
        return url

    run_id = asyncio.run(submit())
    monkeypatch.setenv("RUNSTATE_SCOPE_ID", run_id)

    def end_it_when_all_is_done() -> None:
        box = server.client().scope(run_id).mailbox("pages")
        results.extend(box.submit({}, key=f"page:{url}").result()["outcome"] for url in urls[:2])
        try:
            eventually(
                lambda: "attempt 2 failed: broken" in said(),
                within_seconds=BEFORE_EXPIRY_SECONDS,
                what="a second attempt",
            )
        finally:
            loop, task = working
            loop.call_soon_threadsafe(task.cancel)

    def said() -> str:
        heard.append(capsys.readouterr().out)
        return "".join(heard)

    results: list[Any] = []
    heard: list[str] = []
    ending = threading.Thread(target=end_it_when_all_is_done)
    ending.start()
    with pytest.raises(asyncio.CancelledError):
        run("admit_work", {"render_page": render_page})
    ending.join()
    assert results == [{"bytes": 1}, {"bytes": 2}]


@pytest.mark.parametrize("client", [AsyncRunstate, Runstate])
def test_every_documented_handle_name_exists(server: Server, client: Any) -> None:
    rs = client()
    run = rs.scope("scp_any")
    names = {"rs": rs, "run": run, "mailbox": run.mailbox("any")}
    for line in lines("names"):
        named = eval(line.partition("(")[0], names)
        assert callable(named) or not line.endswith(")"), line


def test_verbs_of_the_concepts_page_run(server: Server) -> None:
    """Run the lines in file order, which follows the lifecycle of a run."""
    runstate.configure(run="concepts")
    runstate.setup(limits={"search": {"max": 100, "per": "day"}})
    seen: list[Any] = []

    @runstate.queue("look")
    def look(number: int) -> int:
        seen.append(eval("context().signal", {"context": runstate.context}))
        return number + 1

    names = {"runstate": runstate, "name": "search", "fn": str}
    named, child, limit, take, signal, serve, stop, finish = lines("verbs")
    assert eval(named, names).run_id() != runstate.run_id()
    assert eval(child, names).run_id() != runstate.run_id()
    assert eval(limit, names)(4) == "4"
    eval(take, names)
    assert signal == "context().signal"
    serving = threading.Thread(target=eval, args=[serve, names])
    serving.start()
    assert look(1) == 2
    assert not seen[0].is_set()
    eval(stop, names)
    serving.join(BEFORE_EXPIRY_SECONDS)
    assert not serving.is_alive()
    assert runstate.status().run.state == "stopped"
    eval(finish, names)  # the run has already ended
