"""Python and Node share keys, failures, declarations and waits. This process is the Python side."""

import asyncio
import signal
import time
from dataclasses import dataclass
from decimal import Decimal
from functools import partial

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import runstate
import runstate.testing
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.sdk.support.timers import long_timers as long_timers
from tests.typescript.peers import LONG_TIMERS
from tests.typescript.peers import peers as peers

pytestmark = pytest.mark.slow

both_orders = pytest.mark.parametrize("first", ["python", "node"])


@pytest.fixture
def server():
    with runstate.testing.server() as made:
        yield made


@pytest.fixture
def rs(server):
    return server.client()


@pytest.fixture
def node(server, peers):
    return partial(peers.node, server.environ() | LONG_TIMERS)


def with_worker(rs, call):
    """Return the result of a blocking call, during which this process serves its queues."""

    async def main():
        serving = asyncio.create_task(rs.aserve())
        try:
            return await asyncio.to_thread(call)
        finally:
            serving.cancel()
            await asyncio.wait([serving])

    return asyncio.run(main())


# ---------------------------------------------------------------------- once


@dataclass
class Company:
    name: str
    revenue: float


@both_orders
@pytest.mark.parametrize(
    ("args", "kwargs", "in_node"),
    [
        pytest.param(["Zoë 東京 🚀"], {}, ["Zoë 東京 🚀"], id="text"),
        pytest.param([Company("acme", 2.0)], {}, [{"revenue": 2, "name": "acme"}], id="dataclass"),
        pytest.param([], {"year": 2024, "company": "acme"}, ["acme", 2024], id="keywords for positions"),
        pytest.param(["acme"], {"depth": 2, "cite": None}, ["acme", {"cite": None, "depth": 2}], id="keyword-only"),
    ],
)
@pytest.mark.slow
def test_an_unnamed_python_function_shares_its_result_with_node(rs, node, first, args, kwargs, in_node):
    @rs.once
    def research(company, year=None, *, depth=1, cite=True):
        return "from python"

    if first == "python":
        research(*args, **kwargs)
    assert node("once", name="research", args=in_node).outcome() == {"result": f"from {first}"}
    assert research(*args, **kwargs) == f"from {first}"


def test_a_custom_key_is_shared_whatever_the_arguments(rs, node):
    research = rs.once(lambda company: "from python", name="research", key=lambda company: company.name)
    assert node("once", name="research", key="Zoë/acme").outcome() == {"result": "from node"}
    assert (research(Company("Zoë/acme", 1)), research(Company("other", 1))) == ("from node", "from python")


def test_failures_in_both_languages_count_towards_the_same_attempts(rs, node):
    @rs.once(attempts=2)
    def research(company):
        raise LookupError("société inconnue")

    in_node = partial(node, "once", name="research", attempts=2, error="会社がない")

    with pytest.raises(LookupError):
        research("acme")
    failed = {"error": "OnceFailedError", "message": "RangeError: 会社がない", "attempts": 2}
    assert in_node(args=["acme"]).outcome() == failed
    with pytest.raises(runstate.OnceFailedError, match="RangeError: 会社がない"):
        research("acme")

    assert in_node(args=["globex"]).outcome()["error"] == "RangeError"
    with pytest.raises(runstate.OnceFailedError):
        research("globex")
    assert in_node(args=["globex"]).outcome() == {**failed, "message": "LookupError: société inconnue"}


@pytest.mark.slow
def test_attempts_that_never_started_count_in_neither_language(rs, node):
    rs.setup(budgets={"llm": {"limit": 1}})
    attempts = []

    def research():
        attempts.append(rs.context().attempt)
        raise LookupError("no such company")

    def in_python(reserve):
        return rs.once(rs.budget("llm", reserve=reserve)(research), name="research", attempts=2)()

    in_node = partial(node, "once", name="research", attempts=2, error="no such company")

    def refuse_both():
        assert in_node(reserve=2).outcome()["error"] == "BudgetExceededError"
        with pytest.raises(runstate.BudgetExceededError):
            in_python(reserve=2)

    refuse_both()
    started = in_node()
    assert (started.outcome()["error"], started.reports("ran")) == ("RangeError", [{"attempt": 1}])
    refuse_both()
    with pytest.raises(runstate.OnceFailedError) as caught:
        in_python(reserve=0.5)
    assert (attempts, caught.value.attempts) == ([2], 2)
    assert in_node().outcome() == {"error": "OnceFailedError", "message": "LookupError: no such company", "attempts": 2}


# ---------------------------------------------------------------------- queues


@both_orders
@pytest.mark.slow
def test_both_languages_declare_and_serve_a_queue_with_requirements(server, rs, node, first):
    server.advance(3600 - time.time() % 3600)  # so that both jobs fall in one window of the limit
    resources = {
        "limits": {"search": {"max": 60, "per": "hour"}},
        "slots": {"browser": {"max": 2}},
        "budgets": {"llm": {"limit": 0.5}},
    }
    # The reserve is half a cent above a whole one, so the languages must also round it alike.
    options = {"slots": "browser", "limit": {"name": "search", "units": 2}, "budget": {"name": "llm", "reserve": 0.145}}
    review = rs.queue(
        "reviews",
        lambda path: {"input": path, "by": "python", "usd": 0.0004},
        **{**options, "budget": {**options["budget"], "cost": lambda result: result["usd"]}},
    )

    def serve_in_python():
        rs.setup(**resources)
        result = with_worker(rs, node("send", input="a.md", options=options).outcome)
        assert result == {"result": {"input": "a.md", "by": "python", "usd": 0.0004}}

    def serve_in_node():
        assert node("setup", **resources).outcome() == {"result": None}
        worker = node("serve", options=options)
        assert review.send("b.md").result(HANG_SECONDS) == {"input": "b.md", "by": "node", "usd": 0.0004}
        worker.send(signal.SIGTERM)
        assert worker.outcome() == {"result": None}

    for serve in (serve_in_python, serve_in_node) if first == "python" else (serve_in_node, serve_in_python):
        serve()

    run = rs.scope(rs.run_id())
    assert run.quota("search").status()["consumed"] == 4
    eventually(
        lambda: Decimal(run.budget("llm").status()["spent"]) == Decimal("0.0008"),
        within_seconds=HANG_SECONDS,
        what=lambda: f"two charges: {run.budget('llm').status()}",
    )


def test_a_job_that_fails_in_node_fails_its_python_producer(rs, node):
    node("serve", options={"attempts": 1}, error="ファイルがない")
    with pytest.raises(runstate.TaskFailedError, match="RangeError: ファイルがない"):
        rs.queue("reviews", attempts=1).send("a.md").result(HANG_SECONDS)


def test_a_job_that_fails_in_python_fails_its_node_producer(rs, node):
    @rs.queue("reviews", attempts=1)
    def review(path):
        raise LookupError("fichier supprimé")

    outcome = with_worker(rs, node("send", input="a.md", options={"attempts": 1}).outcome)
    assert outcome["error"] == "TaskFailedError"
    assert "LookupError: fichier supprimé" in outcome["message"]


def test_python_workers_serve_a_gather_from_node(rs, node):
    rs.queue("reviews", lambda path: None if path == "empty.md" else path.upper())
    outcome = with_worker(rs, node("gather", inputs=["a.md", "empty.md", "b.md"]).outcome)
    assert outcome == {"result": ["A.MD", None, "B.MD"]}


def test_node_rejoins_a_named_gather_that_python_abandoned(rs, node):
    def crash(done, total):
        raise LookupError

    inputs, paid = ["a.md", "\U0001f4c4.md", "\ufb01le.md"], []  # UTF-8 and UTF-16 sort these keys differently
    review = rs.queue("reviews", lambda path: paid.append(path) or path, key=str)

    def both():
        with pytest.raises(LookupError):
            review.gather(inputs, name="parts", progress=crash)
        return node("namedGather", inputs=inputs, name="parts").outcome()

    assert with_worker(rs, both) == {"result": inputs}
    assert paid == inputs


def test_node_workers_serve_a_gather_from_python(rs, node):
    node("serve")
    inputs = ["a.md", None, {"id": 2**63 - 1}]
    assert [result["input"] for result in rs.queue("reviews").gather(inputs, timeout=HANG_SECONDS)] == inputs


@pytest.mark.parametrize("traced", [True, False], ids=["with a tracer", "without"])
def test_trace_continues_through_a_node_handler(rs, node, monkeypatch, traced):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    rs.queue("steps", lambda _: trace.get_current_span().get_span_context().trace_id.to_bytes(16).hex())
    with provider.get_tracer("web").start_as_current_span("web") as web:
        job = rs.queue("research").send("tides")
    in_node = with_worker(rs, node("relay", traced=traced).outcome)["result"]
    assert job.result(0) == [f"{web.context.trace_id:032x}"]

    spans = [span for span in exporter.get_finished_spans() if span.parent is not None]
    in_python = [(span.name, f"{span.parent.span_id:016x}", f"{span.context.span_id:016x}") for span in spans]
    names = {span_id: name for name, _, span_id in in_python + in_node}
    parents = {name: names.get(parent_id) for name, parent_id, _ in in_python + in_node}
    chain = ["process steps", *(["send steps", "process research"] if traced else []), "send research"]
    assert [parents[name] for name in chain[:-1]] == chain[1:]


# ---------------------------------------------------------------------- limits and waits


def test_each_language_is_limited_by_the_units_that_the_other_took(rs, node):
    options = {"max": 3, "per": "hour", "timeout": 0}
    in_python = rs.limit("search", **options)(lambda: "admitted")
    assert in_python() == "admitted"
    assert node("limit", options={**options, "units": 3}).outcome()["error"] == "TimeoutError"
    assert node("limit", options={**options, "units": 2}).outcome() == {"result": "admitted"}
    with pytest.raises(runstate.TimeoutError):
        in_python()


def test_node_gets_no_slot_while_python_holds_it(rs, node):
    def in_node():
        return node("slots", options={"max": 1, "timeout": 0}).outcome()

    assert rs.slots("browser", max=1)(in_node)()["error"] == "TimeoutError"
    assert in_node() == {"result": "admitted"}


@both_orders
def test_a_sleep_ends_at_the_time_that_the_first_language_set(server, rs, node, first):
    async def main():
        def has_timer():
            return any(event["type"] == "timer.created" for event in rs.events.list()["events"])

        in_python = asyncio.create_task(rs.asleep("cool-off", "1h")) if first == "python" else None
        in_node = node("sleep", name="cool-off", duration="1h") if first == "node" else None
        await asyncio.to_thread(eventually, has_timer, within_seconds=HANG_SECONDS, what="the timer exists")
        await asyncio.to_thread(server.advance, "59m")
        in_python = in_python or asyncio.create_task(rs.asleep("cool-off", "1h"))
        in_node = in_node or node("sleep", name="cool-off", duration="1h")
        assert (in_python.done(), in_node.reports("outcome")) == (False, [])
        await asyncio.to_thread(server.advance, "2m")
        await asyncio.wait_for(in_python, HANG_SECONDS)
        return in_node

    assert asyncio.run(main()).outcome() == {"result": None}


def test_a_barrier_counts_arrivals_from_both_languages(rs, node):
    with pytest.raises(runstate.TimeoutError):
        rs.together("merge", 3, timeout=0.05)
    waiting = [node("together", name="merge", count=3) for _ in range(2)]
    assert [peer.outcome() for peer in waiting] == [{"result": None}] * 2
    rs.together("merge", 3, timeout=HANG_SECONDS)
