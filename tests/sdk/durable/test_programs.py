"""Programs that were chosen to break the rules of replay. The TypeScript SDK's tests have the same ones."""

import asyncio
import secrets

import httpx2
import pytest

from runstate import NonRetryableError, RetryLater, areceive, step
from tests.sdk.durable.scene import STUCK, until, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("replay_clock")]

DIVERGED = "failed: DivergedError: the handler did not repeat"

# ---------------------------------------------------------------------- changed prompts


@pytest.mark.parametrize(
    ("options", "paid", "acts"),
    [
        ({}, 4, [1, 2, 3]),
        ({"compact": True, "dated": False}, 7, [1, 2, 4, 5, 6]),
        ({"compact": True}, 7, [1, 2, 4, 5, 6]),
    ],
    ids=["dated", "compacted", "dated and compacted"],
)
def test_a_tool_loop_resumes(scene, options, paid, acts):
    async def program():
        await scene.agent("x", **options)
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects) == ([paid, 0], [*(f"x-{n}" for n in acts), "|"])


def test_parallel_tool_loops_resume(scene):
    async def program():
        await asyncio.gather(scene.agent("x"), scene.agent("y"))
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects[6:]) == ([8, 0], ["|"])


def test_a_pipeline_with_dated_instructions_resumes(scene):
    async def program():
        await scene.act(await scene.ask(f"draft {scene.today}", await scene.ask(f"outline {scene.today}")))
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects) == ([2, 0], ["draft-2", "|"])


def test_dated_calls_with_the_same_input_diverge(scene):
    async def program():
        await scene.act(await scene.ask(f"class {scene.today}") + await scene.ask(f"draft {scene.today}"))
        await scene.crash()

    result = scene.restart(program, **STUCK)
    assert result.startswith(f"{DIVERGED} the call of model 'gpt-4o' (record 1), and step 'act' (record 4)")
    assert "has the same messages, but other instructions or settings" in result
    assert f"runstate retry {scene.job.id} --from-step 1" in result
    assert (scene.paid, scene.effects, scene.job.status().attempt) == ([2, 0], ["class-1draft-2", "|"], 1)


def test_a_request_that_is_repeated_until_it_is_valid_resumes(scene):
    async def program():
        for _ in range(3):
            text = await scene.ask(f"json {scene.today}")
        await scene.act(text)
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects) == ([3, 0], ["json-3", "|"])


def test_an_unfinished_step_with_a_random_prompt_asks_again(scene, caplog):
    @step
    async def summarize():
        text = await scene.ask("sum", secrets.token_hex(4))
        await scene.crash()
        return text

    async def program():
        await scene.act(await summarize())

    assert scene.restart(program, **STUCK) is None
    assert (scene.paid, scene.effects) == ([1, 1], ["|", "sum-2"])
    assert "pays again from the call of model 'gpt-4o' (record 2) on" in caplog.text


# ---------------------------------------------------------------------- approvals


async def publish_if_approved(scene, system, user):
    draft = await scene.ask(system, user)
    if await areceive("ok", timeout="1d"):
        await scene.act(draft)


def test_the_approved_draft_is_published_on_the_next_day(scene):
    assert scene.restart(lambda: publish_if_approved(scene, f"draft {scene.today}", "x"), approve=True) is None
    assert (scene.paid, scene.effects) == ([1, 0], ["|", "draft-1"])


def test_nothing_is_published_if_the_user_message_has_changed(scene):
    result = scene.restart(lambda: publish_if_approved(scene, "draft", scene.today), approve=True, **STUCK)
    assert result.startswith(f"{DIVERGED} the call of model 'gpt-4o' (record 1), and the wait for 'ok'")
    assert (scene.paid, scene.effects) == ([1, 0], ["|"])


def test_an_old_approval_does_not_cover_a_new_draft(scene):
    async def program():
        draft = await scene.ask("draft")
        if await areceive("ok", timeout=0 if scene.again else "1d"):
            await scene.act(draft)

    async def fail_once():
        await program()
        if scene.first_time("end"):
            raise NonRetryableError("the draft was wrong")

    assert scene.restart(fail_once, approve=True).endswith("the draft was wrong")
    scene.job.send("ok", "too early")
    scene.job.retry(from_step=1)
    assert scene.finish() is None
    assert (scene.paid, scene.effects) == ([1, 1], ["|", "draft-1"])


def test_two_waits_time_out_together(scene, memory_server):
    async def one(who):
        await areceive(who, timeout="1h")
        await scene.act(who)

    scene.start(lambda: asyncio.gather(one("a"), one("b")))
    scene.pause()
    memory_server.advance("1h")
    assert scene.finish() == [None, None]
    assert sorted(scene.effects) == ["a", "b"]


# ---------------------------------------------------------------------- parallel calls


def three_drafts(scene):
    return asyncio.gather(*(scene.ask("draft", delay=delay) for delay in (0.2, 0.1, 0)))


def test_equal_parallel_requests_keep_their_replies(scene):
    async def program():
        drafts = await three_drafts(scene)
        await scene.ask("judge", str(drafts))
        await scene.act(drafts[0])
        await scene.crash()
        return drafts[0]

    assert [scene.restart(program), "|"] == scene.effects
    assert scene.paid == [4, 0]


def test_the_draft_that_a_person_picked_is_published(scene):
    async def program():
        drafts = await three_drafts(scene)
        scene.effects.append(drafts[0])
        await areceive("ok")
        await scene.act(drafts[0])

    assert scene.restart(program, approve=True) is None
    shown = scene.effects[0]
    assert (scene.paid, scene.effects) == ([3, 0], [shown, "|", shown, shown])


def personas(replies):
    return [reply.partition("-")[0] for reply in replies]


@pytest.mark.parametrize("seconds", [None, 0.2], ids=["together", "after steps"])
def test_personas_with_one_question_keep_their_replies(scene, seconds):
    async def one(who, slow):
        if seconds:
            await scene.work(who, seconds * slow)
        return await scene.ask(who, tool="search", hang=slow)

    replies = scene.restart(
        lambda: asyncio.gather(one("legal", True), one("security", False)), after=3 if seconds else 1
    )
    assert (personas(replies), scene.paid) == (["legal", "security"], [2, 1])


async def unstarted_persona(scene, *, acts):
    async def legal():
        await scene.crash()
        text = await scene.ask("legal", tool="search")
        if acts:
            await scene.act(f"legal got {text}")
        asked.set()
        return text

    async def security():
        if scene.again and scene.first_time("late"):
            await asked.wait()
        return await scene.ask("security", tool="search")

    asked = asyncio.Event()
    return await asyncio.gather(legal(), security())


def test_a_wrong_guess_is_undone_when_the_other_persona_asks(scene):
    replies = scene.restart(lambda: unstarted_persona(scene, acts=False), after=1)
    assert (replies, scene.paid) == (["legal-2", "security-1"], [1, 1])


def test_a_wrong_guess_that_was_acted_on_fails_the_job(scene):
    """A documented limit: each parallel agent belongs in its own step."""
    assert scene.restart(lambda: unstarted_persona(scene, acts=True), after=1, **STUCK).startswith(DIVERGED)
    assert (scene.paid, scene.effects) == ([1, 0], ["|", "legal got security-1"])


def test_agents_in_steps_resume_independently(scene):
    @step
    async def sub(who):
        text = await scene.ask(f"{who} {scene.today}")
        await scene.act(text)
        await scene.crash()
        return text

    replies = scene.restart(lambda: asyncio.gather(sub("legal"), sub("security")), after=4)
    assert (personas(replies), sorted(scene.effects), scene.paid) == (["legal", "security"], [*replies, "|"], [2, 0])


@pytest.mark.parametrize("delays", [(0.2, 0), (0.05, 0.04, 0.03, 0.02, 0.01, 0), (0,) * 8])
def test_tools_that_know_their_customer_keep_their_results(scene, delays):
    async def one(who, delay):
        @step
        async def balance():
            return who

        await scene.ask("help", who, delay=delay)
        return await balance()

    async def program():
        scene.effects.append("".join(await asyncio.gather(*map(one, "abcdefgh", delays))))
        if len(scene.effects) < 4:
            raise RetryLater(0)

    assert scene.run(program) is None
    assert (scene.paid, scene.effects) == ([len(delays), 0], ["abcdefgh"[: len(delays)]] * 4)


def test_replies_that_are_written_together_return_as_far_apart_as_in_a_replay(scene):
    async def one(who):
        @step
        async def balance():
            return who

        await scene.ask("help", who)
        if who in "aceg":  # as a framework takes a little longer for some
            await asyncio.sleep(0)
        return await balance()

    async def program():
        scene.effects.append("".join(await asyncio.gather(*map(one, "abcdefgh"))))
        await scene.crash()

    assert scene.restart(program) is None
    assert scene.effects == ["abcdefgh", "|", "abcdefgh"]


@pytest.mark.parametrize(
    ("wrap", "owners", "result"),
    [(step, [1, 2], [1, 2]), (lambda one: one, ["a", "b"], ["a", "b"]), (lambda one: one, [1, 2], [2, 1])],
    ids=["steps", "strings", "limit"],
)
def test_an_unrecorded_delay_swaps_equal_calls_unless_a_step_or_a_string_tells_them_apart(scene, wrap, owners, result):
    async def one(who):
        @step
        async def balance():
            return who

        await asyncio.sleep(0.3 * ((who == owners[0]) == scene.again))
        text = await balance()
        await scene.crash()
        return text

    assert scene.restart(lambda: asyncio.gather(*map(wrap(one), owners)), after=2) == result


def test_a_hedged_request_keeps_its_winner(scene):
    async def program():
        calls = [asyncio.ensure_future(scene.ask("draft", delay=delay)) for delay in (600, 0.1)]
        done, rest = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        await until(lambda: scene.paid[0] == 2)
        rest.pop().cancel()
        await scene.act(done.pop().result())
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects[1:]) == ([2, 0], ["|"])


def test_replies_complete_in_the_same_order(scene):
    async def program():
        calls = [scene.ask(f"p{n}", str(n), delay=0.1 * n) for n in (2, 1, 0)]
        await scene.act("+".join([await call for call in asyncio.as_completed(calls)]))
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects[1:]) == ([3, 0], ["|"])


def test_a_pool_of_tasks_takes_its_work_in_the_same_order(scene):
    async def program():
        todo, done = list(range(6)), []

        async def drain():
            while todo:
                done.append(await scene.work(todo.pop(), 0.02))

        await asyncio.gather(drain(), drain(), drain())
        await scene.act(str(done))
        await scene.crash()

    assert scene.restart(program) is None
    assert scene.effects[1:] == ["|"]


def test_steps_behind_a_semaphore_resume(scene):
    async def program():
        limit = asyncio.Semaphore(2)

        async def one(n):
            async with limit:
                await scene.work(n, 0.05 * (n % 2))
            async with limit:
                if n >= 2:
                    await scene.crash()
                await scene.act(str(n))

        await asyncio.gather(*map(one, range(5)))

    assert scene.restart(program, after=7) is None
    assert (sorted(scene.effects[:2]), sorted(scene.effects[2:])) == (["0", "1"], ["2", "3", "4", "|"])


def test_new_work_waits_for_a_slow_branch(scene):
    async def slow():
        await asyncio.sleep(0.3 * scene.again)
        await scene.act("a")

    async def fast():
        await scene.crash()
        await scene.act("b")

    assert scene.restart(lambda: asyncio.gather(slow(), fast()), after=1) == [None, None]
    assert scene.effects == ["a", "|", "b"]


async def give_up_on_a_step(scene, result, may_finish):
    """Raise TimeoutError. In the first run, the timeout begins only after the cluster has recorded the step's start."""

    @step
    async def slow():
        timeout.reschedule(asyncio.get_running_loop().time() + 0.1)
        await may_finish.wait()
        return result

    async with asyncio.timeout(0.1 if scene.again else None) as timeout:
        return await slow()


def test_a_step_that_its_caller_gave_up_on_times_out_again(scene):
    async def program():
        may_finish = asyncio.Event()
        try:
            await scene.act(await give_up_on_a_step(scene, "slow", may_finish))
        except TimeoutError:
            await scene.act("gave up")
        may_finish.set()
        await scene.crash()

    assert scene.restart(program, after=2) is None
    assert scene.effects == ["gave up", "|"]


def test_a_timeout_fires_again_although_its_step_finished_before_the_next_call(scene):
    async def program():
        may_finish = asyncio.Event()
        try:
            price = await give_up_on_a_step(scene, 100, may_finish)
        except TimeoutError:
            price = 50
        may_finish.set()
        await asyncio.to_thread(wait_for, lambda: [each.state for each in scene.job.steps()][:1] == ["succeeded"])
        await areceive("ok")
        return price

    assert scene.restart(program, approve=True) == 50


def test_a_step_that_was_cancelled_with_a_failed_sibling_returns_its_result_to_the_retry(scene):
    async def program():
        async with asyncio.TaskGroup() as group:
            slow = group.create_task(scene.work("slow", 0.2))
            group.create_task(scene.flaky("card"))
        return slow.result()

    assert (scene.run(program), scene.effects) == ("slow", ["try card", "try card"])


def test_a_heartbeat_beside_a_model_call_resumes(scene):
    async def beat():
        for _ in range(3):
            await scene.work("beat", 0)
            await asyncio.sleep(0.1)

    async def program():
        beating = asyncio.ensure_future(beat())
        await scene.act(await scene.ask("draft", delay=0.25))
        await beating
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects) == ([1, 0], ["draft-1", "|"])


# ---------------------------------------------------------------------- failures


def test_a_failed_step_repeats_with_the_same_decision(scene):
    async def program():
        await scene.flaky(await scene.ask("note"))

    assert scene.run(program) is None
    assert (scene.paid, scene.effects) == ([1, 0], ["try note-1", "try note-1"])


def test_a_handled_error_stands_after_a_later_failure(scene):
    async def program():
        try:
            await scene.flaky("card")
        except TimeoutError:
            await scene.act("invoice")
        if scene.first_time("end"):
            raise OSError("the database is down")

    assert scene.run(program) is None
    assert scene.effects == ["try card", "invoice"]


def test_a_compensated_error_is_final(scene, caplog):
    async def program():
        await scene.act("reserve")
        try:
            await scene.flaky("charge")
        except TimeoutError:
            await scene.act("release")
            raise

    assert scene.run(program).endswith("TimeoutError: no answer")
    assert scene.effects == ["reserve", "try charge", "release"]
    assert caplog.text.count("failed after it had only replayed its history") == 3


def test_a_step_repeats_after_an_outage(scene):
    @step
    async def sub():
        return await scene.ask("outline", "a") + await scene.ask("sub", down=scene.first_time("try"))

    assert (scene.run(sub), scene.paid) == ("outline-1sub-2", [2, 0])


def test_a_library_error_is_caught_by_its_class(scene):
    @step
    async def fetch():
        httpx2.Response(404, request=httpx2.Request("GET", "http://shop.test")).raise_for_status()

    async def program():
        try:
            await fetch()
        except httpx2.HTTPStatusError:
            await scene.act("missing")
        await scene.crash()

    assert scene.restart(program) is None
    assert scene.effects == ["missing", "|"]


def test_a_fallback_stands_although_the_first_provider_is_back(scene):
    async def program():
        try:
            text = await scene.ask("first", down=not scene.again)
        except httpx2.HTTPStatusError:
            text = await scene.ask("second", path="/openai/v1")
        await scene.act(text)
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects) == ([1, 0], ["second-1", "|"])


# ---------------------------------------------------------------------- polling


def poll(scene):
    @step
    async def is_ready():
        scene.effects.append("poll")
        return len(scene.effects) >= 3

    return is_ready()


def test_a_loop_with_a_wait_polls_a_step(scene):
    async def program():
        while not await poll(scene):
            await areceive("tick", timeout=0.1)
        await scene.crash()

    assert scene.restart(program) is None
    assert scene.effects == ["poll", "poll", "poll", "|"]


def test_polling_a_step_with_retry_later_is_reported(scene, caplog):
    async def program():
        if not await poll(scene) and "had only replayed its history" not in caplog.text:
            raise RetryLater(0)

    assert scene.run(program) is None
    assert scene.effects == ["poll"]


# ---------------------------------------------------------------------- changed code


def test_a_deploy_that_inserts_a_call_diverges(scene):
    async def program():
        if scene.again:
            await scene.ask("guard")
        await scene.agent("x")
        await scene.crash()

    assert scene.restart(program, **STUCK).startswith(DIVERGED)
    assert (scene.paid, scene.effects) == ([4, 0], ["x-1", "x-2", "x-3", "|"])


def test_a_recorded_version_keeps_a_job_on_its_old_path(scene):
    @step
    async def version():
        return 1 + scene.again

    async def program():
        if await version() > 1:
            await scene.ask("guard")
        await scene.agent("x")
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects) == ([4, 0], ["x-1", "x-2", "x-3", "|"])


@pytest.mark.parametrize("branch", [lambda call: call, asyncio.ensure_future], ids=["own task", "other task"])
def test_a_call_that_a_cache_skips_diverges(scene, branch):
    async def program():
        if scene.first_time("setup"):
            await branch(scene.ask("embed"))
        await scene.act(await scene.ask("draft", "x"))
        raise RetryLater(0)

    assert scene.run(program, **STUCK).startswith(DIVERGED)
    assert (scene.paid, scene.effects) == ([2, 0], ["draft-2"])


@pytest.mark.parametrize("in_step", [True, False])
def test_a_list_that_has_changed_never_gets_another_items_reply(scene, in_step):
    async def program():
        for document in ["B"] if scene.again else ["A", "B"]:
            note = f"{document}: {await scene.ask(document, 'Summarize.')}"
            await scene.act(note) if in_step else scene.effects.append(note)
            await scene.crash()

    result = scene.restart(program, **STUCK)
    if in_step:
        assert result.startswith(f"{DIVERGED} step 'act'")
    assert (scene.paid, scene.effects) == ([1, int(not in_step)], ["A: A-1", "|"] + ["B: B-2"] * (not in_step))


# ---------------------------------------------------------------------- other features


def test_once_emit_and_sleep_repeat_nothing_and_are_no_steps(scene, client):
    @client.once(name="research")
    async def research(topic):
        return await scene.ask("research", topic)

    async def program():
        text = await research("acme")
        await client.aemit("progress")
        await client.asleep("pause", 0)
        await scene.act(text)
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects, len(list(scene.job.events()))) == ([1, 0], ["research-1", "|"], 1)
    assert [each.name for each in scene.job.steps()] == ["act"]


@pytest.mark.parametrize("call", [lambda child: child.agather([0, 1]), lambda child: child(0)], ids=["gather", "call"])
def test_child_jobs_are_not_sent_again(scene, client, name, call):
    @client.queue(f"{name} child", ttl=0)
    async def child(n):
        scene.effects.append("child")
        return secrets.token_hex(4)

    async def program():
        await scene.act(await scene.ask("sum", str(await call(child))))
        await scene.crash()

    assert scene.restart(program) is None
    assert (scene.paid, scene.effects[-2:], set(scene.effects[:-2])) == ([1, 0], ["sum-1", "|"], {"child"})
