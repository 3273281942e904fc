"""What a gather makes of retries: of its cancelled or failed lead, after a top-up, and of its members."""

from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import NonRetryableError, RunstateError, TaskFailedError
from runstate.durable.history import upcast
from tests.sdk.durable.scene import PATIENT, until, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


def wait_until(job, state):
    wait_for(lambda: job.status().state == state)


class Analyst:
    """A sub-agent whose search fails once. It goes on without the search, and waits for approval.

    The search is a `once` function, whose failure no history keeps, so a retry that reaches the job repeats it. For the
    topic "bug", the job only acts out the state of `bug`.
    """

    def __init__(self, scene):
        self.searches = 0
        self.needs_search = False
        self.bug = "hidden"
        self.job = None
        self._search = scene.client.once(self._handle_search, name=f"{scene.name} search")
        self.queue = scene.client.queue(f"{scene.name} analysts", self._handle, durable=True, concurrency=2, **PATIENT)

    async def _handle_search(self, _):
        self.searches += 1
        if self.searches == 1:
            raise NonRetryableError("the search is down")
        return "rumours"

    async def _handle(self, topic):
        if topic == "bug":
            await until(lambda: self.bug != "hidden")
            if self.bug == "fails":
                raise NonRetryableError("a bug")
            return self.bug
        try:
            text = await self._search("prices")
        except RunstateError:
            if self.needs_search:
                raise NonRetryableError("nothing to report") from None
            text = "our own figures"
        self.job = self.queue.job(runstate.context().job_id)
        await runstate.areceive("approval")
        return text

    def wait_for_draft(self):
        wait_for(lambda: self.job)
        wait_until(self.job, "delayed")


def cancel_and_retry(scene, analyst):
    analyst.wait_for_draft()
    wait_until(scene.job, "delayed")
    scene.job.cancel()
    wait_until(analyst.job, "cancelled")
    scene.job.retry()
    wait_for(lambda: analyst.job.status().state != "cancelled")


# ---------------------------------------------------------------------- a retry of the lead


@pytest.mark.parametrize(("need", "is_nested"), [("all", False), (1, False), (1, True)])
def test_a_resumed_member_keeps_the_failure_that_it_went_on_without(scene, need, is_nested):
    async def delegate(topic):
        return (await analyst.queue.agather([topic], need=need))[0]

    analyst = Analyst(scene)
    middle = scene.client.queue(f"{scene.name} middle", delegate, durable=True, pause_after=0)
    scene.start(lambda: (middle if is_nested else analyst.queue).agather(["prices"], need=need), pause_after=0)
    with serving(scene.client):
        cancel_and_retry(scene, analyst)
        cancel_and_retry(scene, analyst)
        analyst.job.send("approval", True)
        assert scene.job.result(HANG_SECONDS) == ["our own figures"]
    assert analyst.searches == 1


def test_the_retry_reaches_a_resumed_member_that_then_fails(scene):
    analyst = Analyst(scene)
    scene.start(lambda: analyst.queue.agather(["prices"], need=1), pause_after=0)
    with serving(scene.client):
        analyst.wait_for_draft()
        analyst.needs_search = True
        cancel_and_retry(scene, analyst)
        wait_for(lambda: analyst.searches == 2)
        analyst.job.send("approval", True)
        assert scene.job.result(HANG_SECONDS) == ["rumours"]


def test_the_retry_of_a_failed_lead_reaches_the_members_that_its_missed_need_cancelled(scene):
    analyst = Analyst(scene)
    scene.start(lambda: analyst.queue.agather(["prices", "bug"], need=2), attempts=1)
    with serving(scene.client):
        analyst.wait_for_draft()
        analyst.bug = "fails"
        wait_until(scene.job, "failed")
        wait_until(analyst.job, "cancelled")
        analyst.bug = "fixed"
        scene.job.retry()
        wait_for(lambda: analyst.searches == 2)
        analyst.job.send("approval", True)
        assert scene.job.result(HANG_SECONDS) == ["rumours", "fixed"]


# ---------------------------------------------------------------------- a top-up

TOPICS = ["demand", "prices", "rivals"]
FORMAT_5 = upcast.Origin(5)


def define_researchers(scene, **split):
    """Return a queue whose budget lasts for the first of `TOPICS`."""
    ask = scene.client.budget(scene.name, reserve="0.10", limit="0.10", **split)(lambda topic: topic)
    return scene.client.queue(f"{scene.name} researchers", lambda topic: ask(topic), attempts=1)


@pytest.mark.parametrize(
    ("durable", "retries_all", "split"),
    [(True, True, {"per": "run"}), (True, False, {"per": "run"}), (True, False, {}), (False, False, {"per": "run"})],
)
def test_a_lead_that_fails_at_a_cap_has_all_results_after_a_top_up(scene, durable, retries_all, split):
    researchers = define_researchers(scene, **split)
    lead = scene.client.queue(
        scene.name, lambda topics: researchers.gather(topics, need="all"), durable=durable, attempts=1
    )
    job = lead.send(TOPICS)
    with serving(scene.client):
        with pytest.raises(TaskFailedError, match="a budget refused 2 of 3 inputs") as failure:
            job.result(HANG_SECONDS)
        assert failure.value.budget == scene.name
        scene.client.setup(budgets={scene.name: {"limit": "5", **split}}, update=True)
        if retries_all:
            researchers.retry_failed()
        assert job.retry().result(HANG_SECONDS) == TOPICS


@pytest.mark.parametrize(
    ("fail_at_cap", "options", "length"),
    [(False, {"need": "all"}, 1), (True, {"need": 1}, 1), (False, {"return_exceptions": True}, 3)],
)
def test_a_lead_can_choose_to_go_on_without_refused_members(scene, fail_at_cap, options, length):
    async def lead():
        return len(await researchers.agather(TOPICS, **options))

    researchers = define_researchers(scene, per="run")
    assert scene.run(lead, fail_at_cap=fail_at_cap) == length


async def return_errors(researchers):
    items = await researchers.agather(TOPICS, return_exceptions=True)
    return [each for each in items if isinstance(each, str)]


async def catch_missed_need(researchers):
    with suppress(TaskFailedError):
        return await researchers.agather(TOPICS, need=3)
    return []


async def catch_calls(researchers):
    findings = []
    for topic in TOPICS:
        with suppress(TaskFailedError):
            findings.append(await researchers.acall(topic))
    return findings


async def catch_results(researchers):
    jobs = [await researchers.asend(topic) for topic in TOPICS]
    findings = []
    for job in jobs:
        with suppress(TaskFailedError):
            findings.append(await job.aresult())
    return findings


async def catch_in_a_step(researchers):
    async def tool():
        return await catch_results(researchers)

    return await runstate.step(tool)()


@pytest.mark.parametrize("collect", [return_errors, catch_missed_need, catch_calls, catch_results, catch_in_a_step])
def test_a_lead_neither_acts_on_nor_keeps_the_refusal_of_a_sub_agent(scene, collect):
    async def lead():
        findings = await collect(researchers)
        await scene.act(findings)
        return findings

    researchers = define_researchers(scene, per="run")
    scene.start(lead)
    with serving(scene.client):
        with pytest.raises(TaskFailedError) as failure:
            scene.job.result(HANG_SECONDS)
        assert (failure.value.budget, failure.value.attempts) == (scene.name, 1)
        scene.client.setup(budgets={scene.name: {"limit": "0.30", "per": "run"}}, update=True)  # for each topic once
        assert scene.job.retry().result(HANG_SECONDS) == TOPICS
    assert scene.effects == [TOPICS]


@pytest.mark.parametrize("collect", [return_errors, catch_missed_need, catch_calls])
def test_a_lead_without_a_history_fails_after_the_refusal_of_a_sub_agent(scene, collect):
    researchers = define_researchers(scene, per="run")
    assert scene.run(lambda: collect(researchers), **NOT_DURABLE).startswith("failed: ")
    with pytest.raises(TaskFailedError) as failure:
        scene.job.result()
    assert failure.value.budget == scene.name


def test_a_refusal_that_a_lead_has_gone_on_without_stays_in_its_history(scene):
    async def lead():
        findings = await catch_calls(researchers)
        await runstate.areceive("ok")
        return findings

    researchers = define_researchers(scene, per="run")
    scene.start(lead, fail_at_cap=False)
    with serving(scene.client):
        wait_until(scene.job, "delayed")
    scene.deploy(lead)
    scene.job.send("ok", True)
    assert scene.finish() == TOPICS[:1]


@pytest.mark.parametrize("collect", [return_errors, catch_calls])
def test_a_lead_that_began_in_format_5_goes_on_without_a_refused_sub_agent(scene, monkeypatch, collect):
    monkeypatch.setattr(upcast, "Origin", lambda *_: FORMAT_5)
    researchers = define_researchers(scene, per="run")
    assert scene.run(lambda: collect(researchers)) == TOPICS[:1]


def test_a_lead_that_fails_at_a_cap_omits_other_failures(scene, agents):
    agents.failing.add("bug")
    assert scene.run(lambda: agents.queue.agather(["bug", "draft"], need="all")) == ["draft"]


# ---------------------------------------------------------------------- a deploy that changes the options


@pytest.mark.parametrize("origin", [upcast.Origin(), FORMAT_5], ids=["current format", "format 5"])
@pytest.mark.parametrize(("options", "length"), [({"need": "all"}, 1), ({"return_exceptions": True}, 2)])
def test_the_advice_of_a_failed_gather_works_for_its_job(scene, agents, monkeypatch, origin, options, length):
    async def lead():
        return len(await agents.queue.agather(["bug", "draft"], **options))

    monkeypatch.setattr(upcast, "Origin", lambda *_: origin)
    agents.failing.add("bug")
    failure = scene.run(lambda: agents.queue.agather(["bug", "draft"]))
    assert "pass need='all' or return_exceptions=True" in failure
    scene.deploy(lead)
    scene.job.retry()
    assert scene.finish() == length
    assert agents.started.count("draft") == 1


@pytest.mark.parametrize(
    ("topic", "before", "after", "outcome"),
    [
        ("notes", {}, {"return_exceptions": True}, "['notes', 'draft']"),
        ("bug", {"need": "all"}, {"return_exceptions": True}, "but the call now has return_exceptions=True"),
        ("bug", {"return_exceptions": True}, {"need": "all"}, "but the call no longer has return_exceptions=True"),
    ],
)
def test_a_change_of_return_exceptions_replays_only_an_equal_list(scene, agents, topic, before, after, outcome):
    async def lead(options):
        items = await agents.queue.agather([topic, "draft"], **options)
        await runstate.areceive("ok")
        return str(items)

    agents.failing.add("bug")
    scene.start(lambda: lead(before), attempts=1)
    scene.pause()
    scene.deploy(lambda: lead(after), attempts=1)
    scene.job.send("ok", True)
    assert outcome in scene.finish()
    assert len(agents.started) == 2


# ---------------------------------------------------------------------- a retry of a member

NOT_DURABLE = {"durable": False, "replay_timeout": None}


def first_result(scene, agents):
    return agents.queue.agather(["bug", "slow"], need=1, progress=lambda *_: scene.effects.append("ended"))


def retry_the_failure(agents):
    [failure] = wait_for(agents.queue.failed)
    agents.failing.clear()
    failure.job.retry()


@pytest.mark.parametrize(
    "options", [NOT_DURABLE, {}, {"pause_after": 0}], ids=["not durable", "keeps its worker", "paused"]
)
def test_a_need_counts_a_member_that_is_retried(scene, agents, options):
    def lead():
        return agents.queue.agather(["fast", "bug", "slow"], need=2, progress=lambda done, _: seen.append(done))

    seen = []
    agents.failing.add("bug")
    scene.start(lead, attempts=1, **options)
    with serving(scene.client, shutdown_timeout=0):
        wait_for(lambda: 2 in seen)
        if "pause_after" in options:
            wait_until(scene.job, "delayed")
        retry_the_failure(agents)
        assert scene.job.result(HANG_SECONDS) == ["fast", "bug"]
    assert agents.started.count("fast") == 1


@pytest.mark.parametrize("options", [NOT_DURABLE, {}], ids=["not durable", "durable"])
def test_a_member_that_is_retried_during_the_last_judgement_counts(scene, agents, options):
    async def accept(draft, _):
        scene.effects.append(draft)
        await until(lambda: scene.again)
        return draft == "bug"

    agents.failing.add("bug")
    scene.start(lambda: agents.queue.agather(["bug", "slow"], need=1, accept=accept), attempts=1, **options)
    with serving(scene.client):
        wait_for(agents.queue.failed)
        agents.released.add("slow")
        wait_for(lambda: scene.effects)
        retry_the_failure(agents)
        scene.again = True
        assert scene.job.result(HANG_SECONDS) == ["bug"]


def test_a_member_that_fails_again_lets_its_lead_sleep(scene, agents):
    agents.failing.add("bug")
    scene.start(lambda: first_result(scene, agents), pause_after=0)
    with serving(scene.client, shutdown_timeout=0):
        wait_for(lambda: scene.effects)
        wait_until(scene.job, "delayed")
        agents.queue.retry_failed()
        wait_for(lambda: len(scene.effects) == 2)
        wait_until(scene.job, "delayed")
        retry_the_failure(agents)
        assert scene.job.result(HANG_SECONDS) == ["bug"]
    assert len(scene.effects) == 3


def test_a_paused_lead_counts_all_resumed_members_and_replays_for_few(scene):
    members = scene.client.queue(f"{scene.name} members", lambda _: runstate.receive("sign-off"), durable=True)
    scene.start(lambda: scene.effects.append("start") or members.agather(range(3)), pause_after=0)
    with serving(scene.client):
        wait_for(lambda: len(members.waiting()) == 3)
        wait_until(scene.job, "delayed")
        scene.job.cancel()
        wait_for(lambda: not members.waiting())
        scene.job.retry()
        wait_until(scene.job, "delayed")
        assert scene.job.status().waits_for.jobs == 3
        wait_for(lambda: len(members.waiting()) == 3)
        for job in sorted((each.job for each in members.waiting()), key=lambda job: job.id, reverse=True):
            job.send("sign-off", True)
            job.result(HANG_SECONDS)
        assert scene.job.result(HANG_SECONDS) == [True] * 3
    assert len(scene.effects) == 3
