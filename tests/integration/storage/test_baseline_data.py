"""This build reads a data directory, a backup and an export written by each baseline, without loss.

A baseline writes them during the test, because records in checked-in files would outlive their retention periods.
"""

import asyncio
import json
import re
import runpy
import shutil
import subprocess
import sys
import uuid
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import pytest

from chaos.harness.builds import cli_module, tree_environ
from chaos.harness.cli import run as cli
from chaos.harness.http import read_text
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import eventually
from runstate import ConflictError
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.earlier_build import RELEASED_LEVELS, baseline_id, baseline_tree
from tests.integration.operations.test_up import up
from tests.integration.support import level_8_jobs, level_9_jobs
from tests.integration.support.level_8_jobs import connect

pytestmark = pytest.mark.slow

# Each release at its highest level. Until level 8, a cluster did not raise itself, so it can also be one level
# below, or never have been raised.
WRITERS = [(release, release) for release in RELEASED_LEVELS]
WRITERS += [(release, release - 1) for release in range(2, 9)] + [(8, 1)]
PAGES = 40
# From level 2, a result belongs to a function's module and code, so both builds import the same file.
WORK = """
def research(company):
    return {"company": company, "employees": EMPLOYEES}
"""
WRITE = f"""
import os, runstate, work

rs = runstate.Runstate(run="nightly")
rs.setup(limits=dict(search=dict(max=60, per="minute")), slots=dict(gpu=dict(max=2)))

work.EMPLOYEES = 120
rs.once(rs.budget("llm", work.research, reserve=0.40, cost=lambda _: 0.31, limit=50))("acme")
run = rs.scopes.join("nightly")
rs.queue("pages").send("finished")
run.mailbox("pages").admit().delivery.complete(result=dict(payload=17))
for page in range({PAGES}):
    rs.queue("pages").send(page)
    run.mailbox("pages").admit().delivery.complete(result=dict(payload=[page, "y" * 30_000]))
    rs.once(lambda page: [page, "z" * 30_000], name="summary")(page)
rs.queue("pages").send("x" * 60_000)
run.timers.create(name="report", after_seconds=86_400)
run.claim("deploy").acquire(lease_seconds=3600)
os._exit(0)  # leaves the claim held
"""
WRITE_AT_LEVEL_2 = """
import runstate

rs = runstate.Runstate(run="nightly")
rs.budget("exact", lambda: None, reserve=0.0004, limit=1)()
rs.queue("prices", attempts=1).send("8 EUR")
rs.scopes.join("nightly").mailbox("prices").admit().delivery.reject("no rate")
"""
WRITE_AT_LEVEL_3 = """
import runstate

rs = runstate.Runstate(run="nightly")
run = rs.scopes.join("nightly")
turns = rs.queue("turns", partition=lambda text: text[0], per_partition=1, ttl="1d")
for text in ("a1", "a2", "b1"):
    turns.send(text)
rs.queue("digests").schedule("often", every=1, input="digest")
run.mailbox("digests").admit(wait_ms=20_000).delivery.retry()  # no other job follows until this one has finished
for name, ttl in (("fresh", "1d"), ("stale", 0.001)):
    rs.once(lambda: "stored", name=name, ttl=ttl)()

for customer in ("acme", "globex"):
    request = rs.child("request", key=customer, tags=dict(customer=customer))
    request.budget("per-request", lambda: None, reserve=0.25, limit=1, per="run")()
    request.budget("per-customer", lambda: None, reserve=1, limit=1, by="customer")()
    needs = dict(name="per-customer", reserve=0.40)
    request.queue("reports", budget=needs).send(f"{customer} plain")
    request.queue("reports", budget=needs, partition=lambda _: customer).send(f"{customer} partitioned")
rs.budgets.update("per-customer", key="globex", limit=1.10)
assert run.mailbox("reports").admit(include_descendants=True) is None  # the jobs now wait for their keys
"""
# Both builds run this agent. A history stores hashes of its requests and arguments, which must not change.
AGENT = """
import asyncio, httpx, runstate

async def approve(rs, build, done):
    def respond(request):
        usage = dict(prompt_tokens=10, completion_tokens=5)
        return httpx.Response(200, json=dict(model="gpt-4o", usage=usage, choices=[dict(message=dict(content=build))]))

    meter = runstate.llm.Meter("openai", runstate=rs)
    model = httpx.AsyncClient(transport=meter.async_transport(httpx.MockTransport(respond)))
    request = dict(model="gpt-4o", messages=[dict(role="user", content="Refund 17")])

    async def act(order):
        return build

    async def handle(order):
        reply = (await model.post("http://127.0.0.1/v1/chat/completions", json=request)).json()
        acted = await runstate.step(act)(order)
        messages = [await runstate.areceive(topic, timeout="1d") for topic in ("first", "second", "kept")]
        return [reply["choices"][0]["message"]["content"], acted, *messages]

    agents, stop = rs.queue("agents", handle, durable=True), asyncio.Event()
    job = await agents.asend(17)
    for topic in ("second",) if done else ("first", "kept"):
        await job.asend(topic, build)
    worker = asyncio.create_task(rs.aserve(queues=[agents], signal=stop, handle_signals=False))
    while (await job.astatus()).state != ("succeeded" if done else "delayed"):
        await asyncio.sleep(0.05)
    stop.set()
    await worker
    return done and await job.aresult()

async def choose(rs, build, done):
    async def quote(trip):
        return build

    async def handle(trip):
        return [await runstate.step(quote)(trip), *await runstate.areceive_any(["yes", "no"])]

    trips, stop = rs.queue("trips", handle, durable=True, keep_history="1d"), asyncio.Event()
    ended, waiting = await trips.asend("ended"), await trips.asend("waiting")
    await (waiting if done else ended).asend("no", build)
    worker = asyncio.create_task(rs.aserve(queues=[trips], signal=stop, handle_signals=False))
    await ended.aresult()
    while (await waiting.astatus()).state != ("succeeded" if done else "delayed"):
        await asyncio.sleep(0.05)
    stop.set()
    await worker
    return done and ([step.content.result for step in await ended.asteps(content=True)], await waiting.aresult())

async def delegate(rs, build, done):
    async def draft(topic):
        return build

    async def analyse(topic):
        return [await runstate.step(draft)(topic), await runstate.areceive("ok")]

    async def lead(topics):
        return await analysts.agather(topics)

    analysts = rs.queue("analysts", analyse, durable=True)
    leads = rs.queue("leads", lead, durable=True, pause_after=0)
    job = await leads.asend(["demand", "prices"])
    stop = asyncio.Event()
    worker = asyncio.create_task(rs.aserve(queues=[analysts, leads], signal=stop, handle_signals=False))
    while len(waiting := await analysts.awaiting()) < 2:
        await asyncio.sleep(0.05)
    if done:
        for each in waiting:
            await each.job.asend("ok", build)
    while (await job.astatus()).state != ("succeeded" if done else "delayed"):
        await asyncio.sleep(0.05)
    stop.set()
    await worker
    return done and await job.aresult()

async def converse(rs, build, done):
    async def search(topic):
        with runstate.part("found") as write:
            write(build * 4_000)  # more than a chunk
        return build

    async def research(topic):
        return [await runstate.step(search)(topic), await runstate.aask("Go on?", timeout="1d")]

    async def turn(topic):
        with runstate.part("status") as write:
            write("Searching")
        answers = [await runstate.aask("Which year?"), await runstate.areceive("follow-up", timeout=0, close=True)]
        with runstate.use(rs.child("research", key=topic)):  # the cluster tracks the text of another run
            return [*answers, *await researchers.agather([topic])]

    async def question(text):
        while not (found := [each for each in await job.aquestions() if each.data == text]):
            await asyncio.sleep(0.05)
        return found[0]

    researchers = rs.agent("researchers", research, stream=True)
    chats = rs.agent("chats", turn, key=str, stream=True, pause_after=0)
    job = await chats.asend("tides")
    if done:
        try:
            await job.asend("follow-up", "too late")
            raise AssertionError("the topic is open")
        except runstate.ConflictError as error:
            assert error.details["reason"] == "closed"
    stop = asyncio.Event()
    worker = asyncio.create_task(rs.aserve(queues=[researchers, chats], signal=stop, handle_signals=False))
    await (await question("Go on?" if done else "Which year?")).aanswer(build, by=build)
    for each in [job] if done else [(await question("Go on?")).job, job]:
        while (await each.astatus()).state != ("succeeded" if done else "delayed"):
            await asyncio.sleep(0.05)
    stop.set()
    await worker
    return done and job
"""
WRITE_AT_LEVEL_4 = "import agent, asyncio, runstate; asyncio.run(agent.approve(runstate.run('nightly'), 'old', False))"
WRITE_AT_LEVEL_5 = "import agent, asyncio, runstate; asyncio.run(agent.choose(runstate.run('nightly'), 'old', False))"
WRITE_AT_LEVEL_6 = "import agent, asyncio, runstate; asyncio.run(agent.delegate(runstate.run('nightly'), 'old', False))"
WRITE_AT_LEVEL_7 = """
import agent, asyncio, runstate

rs = runstate.Runstate(run="nightly")
asyncio.run(agent.converse(rs, "old", False))
for customer in ("erased", "purged"):
    chat = rs.child("chat", key=customer, tags=dict(customer=customer))
    chat.emit("message", dict(text=f"secret of {customer}"))
    chat.stop()
    chat.purge(erase=customer == "erased")
"""
WRITE_AFTER_SNAPSHOT = "import runstate; runstate.Runstate(run='nightly').once(lambda: 'in the WAL', name='late')()"


@pytest.fixture(scope="module")
def port():
    with PortBlock() as block:
        yield block.ports[0]


class Written(NamedTuple):
    """The folder with a baseline's `here` (three nodes), `backup` and `export`, and the variables of its space.

    `release` is the baseline's highest feature level, and `level` the one at which its cluster was left.
    """

    folder: Path
    variables: dict[str, str]
    release: int
    level: int


@pytest.fixture(scope="module", params=WRITERS, ids=lambda writer: f"{baseline_id(writer[0])} at level {writer[1]}")
def written(request, tmp_path_factory, port):
    release, level = request.param
    folder = tmp_path_factory.mktemp("written")
    (folder / "work.py").write_text(WORK)
    (folder / "agent.py").write_text(AGENT)
    with up(folder, port, tree=baseline_tree(release), level=None if level == release else level) as started:
        written = Written(folder, started.wait_ready(), release, level)
        if level < release:
            assert f'"featureLevel": {level}' in baseline_command(
                written, "cluster", "feature-level", "--json", "--data", "here"
            )
        run_baseline(written, "-c", WRITE)
        if level >= 3:
            run_baseline(written, "-c", WRITE_AT_LEVEL_3)
        if level >= 4:
            run_baseline(written, "-c", WRITE_AT_LEVEL_4)
        if level >= 5:
            run_baseline(written, "-c", WRITE_AT_LEVEL_5)
        if level >= 6:
            run_baseline(written, "-c", WRITE_AT_LEVEL_6)
        if level >= 7:
            run_baseline(written, "-c", WRITE_AT_LEVEL_7)
        if level >= 8:
            run_baseline(written, "-P", level_8_jobs.__file__, "write")
        if level >= 9:
            run_baseline(written, "-P", level_9_jobs.__file__)
        if level >= 2:
            run_baseline(written, "-c", WRITE_AT_LEVEL_2)
            wait_for_segments(written.variables)
        baseline_command(written, "space", "export", written.variables["RUNSTATE_SPACE_ID"], "export", "--data", "here")
        if level >= 8:  # an export refuses a space with an unfinished hook
            run_baseline(written, "-P", level_8_jobs.__file__, "leave a hook")
        baseline_command(written, "backup", "backup", "--data", "here")
        run_baseline(written, "-c", WRITE_AFTER_SNAPSHOT)
        for node in started.children():  # a crash, so that the WAL has to be replayed
            node.kill()
    assert list(folder.glob("here/*/data/image/image-*/data.mdb"))
    return written


def run_baseline(written, *arguments):
    """Run Python with the baseline's server and SDK, and return its output."""
    tree = baseline_tree(written.release)
    environ = tree_environ(tree) | written.variables
    environ["PYTHONPATH"] += f":{tree}/sdk"
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=written.folder, env=environ, text=True, timeout=120)


def baseline_command(written, *arguments):
    return run_baseline(written, "-m", cli_module(baseline_tree(written.release)), *arguments)


def wait_for_segments(variables):
    """Wait until every node has most of the finished jobs and results on disk."""

    def in_segments(url):
        return float(re.search(r"^runstate_raft_image_segment_records (.+)", read_text(f"{url}/metrics", 20), re.M)[1])

    urls = variables["RUNSTATE_ENDPOINTS"].split(",")
    eventually(lambda: min(map(in_segments, urls)) >= 1.5 * PAGES, within_seconds=60, what="segments")


def check_contents(rs, variables, written, *, is_imported=False):
    work = runpy.run_path(str(written.folder / "work.py"), run_name="work")
    research = rs.once(work["research"])  # raises NameError if it runs again
    run = rs.scopes.join("nightly")
    assert research("acme") == {"company": "acme", "employees": 120}
    assert rs.queue("pages").send("finished").result(timeout=5) == 17
    assert run.mailbox("pages").admit().delivery.data == "x" * 60_000
    assert run.pool("gpu").status()["unitsTotal"] == 2
    assert run.quota("search").take()["remaining"] == 59
    assert run.budget("llm").status()["spentMinor"] == "31"
    rs.budget("llm", lambda: None, reserve=0.0004, limit=50)()
    assert run.budget("llm").status()["spent"] == "0.3104"
    summarize = rs.once(lambda page: "computed again", name="summary")
    for page in range(PAGES):
        assert rs.queue("pages").send(page).result(timeout=5) == [page, "y" * 30_000]
        assert summarize(page) == [page, "z" * 30_000]
    if written.level >= 2:
        assert run.budget("exact").status()["spent"] == "0.0004"
        assert [failure.input for failure in rs.queue("prices").failed()] == ["8 EUR"]
        assert rs.queue("prices").retry_failed() == 1
        assert run.mailbox("prices").admit().delivery.data == "8 EUR"
    if written.level >= 3:
        check_partitions_schedules_and_ttls(rs, run)
        check_keyed_budgets(rs, run)
    if written.level >= 4:
        approve = runpy.run_path(str(written.folder / "agent.py"), run_name="agent")["approve"]
        assert asyncio.run(asyncio.wait_for(approve(rs, "new", True), 60)) == ["old", "old", "old", "new", "old"]
    if written.level >= 5:
        choose = runpy.run_path(str(written.folder / "agent.py"), run_name="agent")["choose"]
        assert asyncio.run(asyncio.wait_for(choose(rs, "new", True), 60)) == (["old", "old"], ["old", "no", "new"])
    if written.level >= 6:
        delegate = runpy.run_path(str(written.folder / "agent.py"), run_name="agent")["delegate"]
        assert asyncio.run(asyncio.wait_for(delegate(rs, "new", True), 60)) == [["old", "new"], ["old", "new"]]
    if written.level >= 7:
        check_conversation(rs, written, is_imported)
        if not is_imported:  # an export has neither events nor purged runs
            check_erasure(rs)
    if written.level >= 8:
        asyncio.run(asyncio.wait_for(level_8_jobs.check(variables, is_imported=is_imported), 60))
    if written.level >= 9:
        asyncio.run(asyncio.wait_for(level_9_jobs.check(variables, is_imported=is_imported), 60))


def check_conversation(rs, written, is_imported):
    converse = runpy.run_path(str(written.folder / "agent.py"), run_name="agent")["converse"]
    job = asyncio.run(asyncio.wait_for(converse(rs, "new", True), 60))
    assert job.result() == ["old", None, ["old", "new"]]
    assert [step.answered_by for step in job.steps() if step.kind == "wait"] == ["old", None]
    pieces = list(job.stream())
    texts = ["".join(piece.text for piece in pieces if piece.name == name) for name in ("status", "found")]
    assert texts == ["Searching", "" if is_imported else "old" * 4_000]  # an export omits streams
    assert any(piece.kind == "incomplete" for piece in pieces) == is_imported


def check_erasure(rs):
    """A new run with the key of a purged one leads the erasure to that run's events."""
    assert secrets_in_events(rs) == {"purged"}
    chat = rs.child("chat", key="purged", tags={"customer": "purged"})
    chat.run_id()
    chat.stop()
    chat.purge(erase=True)
    assert secrets_in_events(rs) == set()


def secrets_in_events(rs):
    last = uuid.uuid4().hex
    rs.emit("checked", {"id": last})
    events = takewhile(lambda event: last not in repr(event), rs.events(after="start"))
    return set(re.findall(r"secret of (\w+)", repr(list(events))))


def admit_all(queue):
    """Start every job that can start, and return the admissions by input."""
    return {work.delivery.data: work for work in iter(lambda: queue.admit(include_descendants=True), None)}


def check_partitions_schedules_and_ttls(rs, run):
    heads = admit_all(run.mailbox("turns"))
    assert list(heads) == ["a1", "b1"]
    assert heads["a1"].task.status()["ttlMs"] == 86_400_000
    heads["a1"].delivery.complete()
    assert list(admit_all(run.mailbox("turns"))) == ["a2"]
    for _ in range(2):  # the baseline sent only the first
        delivery = run.mailbox("digests").admit(wait_ms=20_000).delivery
        assert delivery.data == "digest"
        delivery.complete()
    assert [rs.once(lambda: "new", name=name)() for name in ("fresh", "stale")] == ["stored", "new"]


def check_keyed_budgets(rs, run):
    assert [key["spent"] for key in rs.budgets.keys("per-request")] == ["0.25", "0.25"]
    keys = [(key["key"], key["spent"], key["limit"]) for key in rs.budgets.keys("per-customer")]
    assert keys == [("acme", "1.00", "1.00"), ("globex", "1.00", "1.10")]
    reports = run.mailbox("reports")
    assert not admit_all(reports)
    rs.budgets.update("per-customer", limit=2)  # globex keeps its own limit
    check_jobs_start_only_for(reports, "acme")
    rs.budgets.update("per-customer", key="globex", limit=2)
    check_jobs_start_only_for(reports, "globex")


def check_jobs_start_only_for(reports, customer):
    started = {reports.admit(include_descendants=True, wait_ms=20_000).delivery.data for _ in range(2)}
    assert started == {f"{customer} plain", f"{customer} partitioned"}
    assert not admit_all(reports)


def command(folder, *arguments):
    ran = cli(folder, *arguments, "--data", "here")
    assert ran.status == 0, ran.err
    return ran.out.strip()


def check_auto_purge(folder, written):
    """The raise must not start a purge that the data's level lacked."""
    (space,) = json.loads(command(folder, "space", "list", "--json"))
    assert space["settings"]["autoPurge"] == (written.level >= 4)


def test_inspect_reads_the_data_directory(written):
    folder = written.folder
    printed = {"wal": "", "snapshot": ""}
    for part in printed:
        for node in ("n1", "n2", "n3"):  # any one node may have lagged at the crash
            ran = cli(folder, "inspect", part, f"here/{node}/data", "--payloads")
            assert ran.status == 0 or "no complete snapshot" in ran.err, ran.err
            assert "<undecodable>" not in ran.out
            printed[part] += ran.out
    if written.release >= 2:  # the first baseline has no such command
        theirs = baseline_command(written, "inspect", "snapshot", "here/n3/data", "--payloads")
        assert [*map(json.loads, ran.out.splitlines())] == [*map(json.loads, theirs.splitlines())]
    assert "in the WAL" in printed["wal"]
    lines = [json.loads(line) for line in printed["snapshot"].splitlines()]
    claims = [line["record"] for line in lines if line["table"] == "claims"]
    assert {(claim["key"], claim["lease"]["token"]) for claim in claims} == {("deploy", "<masked>")}
    if written.level >= 3:
        assert {"partitions", "budget_keys"} <= {line["table"] for line in lines}
        for table, field, count in (("messages", "awaits", 4), ("messages", "ttl_ms", 3), ("timers", "task", 1)):
            records = [line["record"] for line in lines if line["table"] == table]
            assert len({record["id"] for record in records if record.get(field)}) == count, field
    if written.level >= 7:
        assert {"streams", "stream_chunks", "stream_copies", "tombstones"} <= {line["table"] for line in lines}
    if written.level >= 8:
        assert "failure_hooks" in {line["table"] for line in lines}
        fields = {name for line in lines for name, value in line["record"].items() if value}
        assert {"declined_by", "undone", "input", "unstreamed", "owner_step"} <= fields
    if written.level >= 9:
        assert {"ended_keys", "task_costs"} <= {line["table"] for line in lines}
        assert {"fork_of", "inherited", "offer", "job_options", "input_hash", "failure_received", "batch"} <= fields


def test_up_opens_the_data_directory_and_raises_the_feature_level(written, port):
    folder, variables = written.folder, written.variables
    with up(folder, port) as started, connect(variables) as rs:
        assert started.wait_ready() == variables
        assert json.loads(command(folder, "cluster", "feature-level", "--json"))["featureLevel"] == FEATURE_LEVEL
        wait_for_segments(variables)
        check_auto_purge(folder, written)
        check_contents(rs, variables, written)
        assert rs.once(lambda: "computed again", name="late")() == "in the WAL"
        with pytest.raises(ConflictError):
            rs.scopes.join("nightly").claim("deploy").acquire()


def test_the_backup_restores(written, port, tmp_path):
    folder, variables = written.folder, written.variables
    with up(tmp_path, port, "--nodes", "1", "--restore", str(folder / "backup")) as started:
        variables = variables | {"RUNSTATE_ENDPOINTS": started.wait_ready()["RUNSTATE_ENDPOINTS"]}
        check_auto_purge(tmp_path, written)
        with connect(variables) as rs:
            check_contents(rs, variables, written)


def test_the_export_imports(written, port, tmp_path):
    shutil.copy(written.folder / "export", tmp_path)
    with up(tmp_path, port, "--nodes", "1") as started:
        variables = started.wait_ready()
        space_id = command(tmp_path, "space", "import", "export")
        permissions = "--permissions=work,resource_config,read,content"
        key = json.loads(command(tmp_path, "key", "create", "--space", space_id, permissions, "--json"))["key"]
        command(tmp_path, "space", "export", space_id, "again")
        before, after = ((tmp_path / name).read_text().splitlines() for name in ("export", "again"))
        arrange = sorted if written.level >= 6 else list  # a paused lead is imported as ready, so its lines move up
        assert arrange(json.loads(line)["type"] for line in after) == arrange(
            json.loads(line)["type"] for line in before
        )
        if written.level >= 3:
            expected = 5 if written.level == 6 else written.level  # level 6 has no format of its own
            assert json.loads(before[0])["format"] == expected
        if written.level >= 8:
            fields = {name for line in after for name in json.loads(line)}
            assert {"ownerStep", "unstreamed", "onFailure", "input", "undone"} <= fields
        variables = variables | {"RUNSTATE_SPACE_ID": space_id, "RUNSTATE_API_KEY": key}
        with connect(variables) as rs:
            check_contents(rs, variables, written, is_imported=True)
