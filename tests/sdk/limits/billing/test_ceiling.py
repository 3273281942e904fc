"""No child run, dead process or edited limit lets work spend more than a budget allows."""

from contextlib import suppress

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConflictError, TaskFailedError, use
from runstate.testing import server
from tests.sdk.support.workers import serving

TOPICS = ["tides", "winds", "rivers"]


@pytest.fixture
def memory():
    with server() as made:
        yield made


def balance(rs):
    status = rs.scopes.create().budget("x").status()
    return status["spent"], status["reserved"]


@pytest.mark.parametrize(
    ("open_child", "calls"),
    [
        pytest.param(lambda rs, topic: rs.child(key=topic), 1, id="child"),
        pytest.param(lambda rs, topic: rs.child().child(key=topic), 1, id="grandchild"),
        pytest.param(lambda rs, topic: rs.run(id=rs.run_id()).child(key=topic), 1, id="by ID"),
        pytest.param(lambda rs, topic: rs.run("service").child(key=topic), 3, id="by name"),
        pytest.param(lambda rs, topic: rs.run("service").child(key="acme").child(key=topic), 3, id="below a name"),
    ],
)
def test_runs_of_a_job_share_its_cap_unless_it_opens_them_by_name(memory, open_child, calls):
    rs = memory.client()
    paid = []
    search = rs.budget("x", lambda topic: paid.append(topic), reserve=1, limit=1, per="run")

    @rs.agent("research")
    def research(topics):
        for topic in topics:
            with use(open_child(rs, topic)):
                search(topic)

    with serving(rs), use(rs.child("request", key="request-1")), suppress(TaskFailedError):
        research.send(TOPICS).result(timeout=HANG_SECONDS)
    assert paid == TOPICS[:calls]


def test_children_outside_a_job_have_their_own_caps(memory):
    rs = memory.client()
    search = rs.budget("x", str, reserve=1, limit=1, per="run")
    with use(rs.child("customer", key="acme")):
        for topic in TOPICS:
            with use(rs.child(key=topic)):
                assert search(topic) == topic


@pytest.mark.parametrize(("options", "expired"), [({}, "1.00"), ({"on_expiry": "release"}, "0.00")])
@pytest.mark.parametrize("stacked", [False, True])
def test_expired_reservation_is_charged_until_its_call_raises(memory, options, expired, stacked):
    rs = memory.client()
    seen = []

    def buy():
        memory.advance("2h")  # as far as the cluster can tell, the process has died
        seen.append(balance(rs))
        raise OSError("the vendor has refused")

    call = rs.budget("x", rs.limit("vendor", buy, max=9, per="day") if stacked else buy, reserve=1, limit=1, **options)
    for _ in range(2):  # only the second call of a stack is one request
        with pytest.raises(OSError, match="the vendor has refused"):
            call()
        assert balance(rs) == ("0.00", "0.00")
    assert seen == [(expired, "0.00")] * 2


@pytest.mark.parametrize("of_queue", [False, True])
def test_call_of_a_job_is_charged_when_its_lease_expires(memory, of_queue):
    rs = memory.client()
    observer = memory.client()
    rs.setup(budgets={"x": 1})
    seen = []

    def buy(dataset):
        memory.advance("5m")
        seen.append(balance(observer))

    if of_queue:
        load = rs.queue("load", buy, budget={"name": "x", "reserve": 1}, attempts=1)
    else:
        load = rs.queue("load", rs.budget("x", buy, reserve=1), attempts=1)
    with serving(rs):
        load.send("tides")
        eventually(lambda: seen, what="the lease expires")
    assert seen == [("1.00", "0.00")]


@pytest.mark.parametrize(
    "declare",
    [
        pytest.param(lambda rs, most: rs.budget("x", str, reserve=1, limit=most), id="budget"),
        pytest.param(lambda rs, most: rs.limit("x", str, max=most, per="minute"), id="limit"),
        pytest.param(lambda rs, most: rs.slots("x", str, max=most), id="slots"),
    ],
)
def test_edited_limit_of_a_tool_stops_serve_before_it_takes_a_job(memory, declare):
    declare(memory.client(), 5)("yesterday")
    rs = memory.client()
    tool = declare(rs, 10)
    job = rs.queue("work", lambda row: tool(row)).send(1)
    with pytest.raises(ConflictError, match=r"already exists with \w+=5, not \w+=10"):
        rs.serve()
    assert (job.status().state, job.status().attempt) == ("waiting", 0)


def test_serve_accepts_an_updated_limit_and_creates_no_unused_one(memory):
    rs = memory.client()
    rs.setup(budgets={"x": 5})
    rs.setup(budgets={"x": 10}, update=True)
    worker = memory.client()
    tools = [worker.budget(name, str, reserve=1, limit=5) for name in ("x", "unused")]
    work = worker.queue("work", lambda row: tools[0](row))
    with serving(worker):
        assert work.send(1).result(timeout=HANG_SECONDS) == "1"
    rs.setup(budgets={"unused": 7})
