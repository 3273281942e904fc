"""A reader ends with each finished call's text once, whatever the job has gone through."""

import asyncio
import secrets
import threading
from contextlib import aclosing, suppress
from contextvars import copy_context

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, RateLimitError, RetryLater, step
from runstate._core.session.session import Space
from runstate.streams import outbox
from tests.sdk.durable.model_calls.test_model_calls import REPLY
from tests.sdk.durable.scene import define, until, wait_for
from tests.sdk.streams.chat import CUT, page_of
from tests.sdk.support.workers import serving


def stream_of_run(chat, program, **options):
    """Return the pieces that a reader gets while the job runs. A later reader must end with the same page."""
    job = chat.start(program, **options)
    with serving(chat.client):
        live = list(job.stream())
    assert page_of(job.stream()) == page_of(live)
    return live


def say_own(name, *texts):
    with runstate.part(name) as write:
        for text in texts:
            write(text)


@pytest.fixture
def shed_batches(monkeypatch):
    """Refuse every batch, as an overloaded node does. Return the batches."""
    request = Space.request
    batches = []

    async def refuse(space, method, path, body=None, **options):
        if path == "/streams/append":
            batches.append(body)
            raise RateLimitError("overloaded", code="SERVICE_RATE_LIMITED", status=429)
        return await request(space, method, path, body, **options)

    monkeypatch.setattr(Space, "request", refuse)
    return batches


# ---------------------------------------------------------------------- model calls


def test_lead_with_a_sub_agent_a_wake_and_a_cut_answer(each_chat, caplog):
    chat = each_chat

    async def research(topic):
        say_own("notes", topic)

    async def lead():
        await chat.say("May ", "I look?")
        say_own("status", "Searching")
        await readers.agather(["潮 notes 🌊"])
        if chat.passes == 1:
            raise RetryLater(0)
        await (chat.say("An answer that is ", chat.resumed, CUT) if chat.passes == 2 else chat.say("It is ", "done."))

    readers = define(chat.client, f"{chat.name} readers", research, agent=True, stream=True)
    job = chat.start(lead)
    live = []
    with serving(chat.client):
        for piece in job.stream():
            live.append(piece)
            if "answer" in piece.text:
                chat.resumed.set()
    assert page_of(live) == ["May I look?", "Searching", "潮 notes 🌊", "It is done."]
    assert "".join(each.text for each in live) == "May I look?Searching潮 notes 🌊An answer that is It is done."
    assert {(each.queue, each.name) for each in live if each.job_id != job.id} == {(readers.name, "notes")}
    middle = len(live) // 2
    assert page_of([*live[:middle], *job.stream(after=live[middle - 1].cursor)]) == page_of(live)
    assert not [each for each in caplog.messages if "stream" in each.replace(chat.name, "")]


def test_result_of_a_call_without_streaming_is_one_piece(chat):
    chat.connect(lambda _: httpx2.Response(200, json=REPLY), rpm=100)

    async def program():
        await chat.post()
        return "Hi"

    assert [(each.kind, each.text) for each in stream_of_run(chat, program)] == [("model", "Hi")]


def test_failed_call_is_reset_although_the_handler_goes_on(each_chat):
    async def program():
        with suppress(httpx2.ReadError):
            await each_chat.say("Send the ", CUT)
        await each_chat.say("Do not.")

    assert page_of(stream_of_run(each_chat, program, attempts=1)) == ["Do not."]


def test_cancelled_call_without_a_response_leaves_no_text(chat):
    async def body():
        yield b'[{"candidates": [{"content": {"parts": [{"text": "Send the"}]}}]}'
        arrived.set()
        await asyncio.Event().wait()

    async def program():
        url = "https://provider.test/v1beta/models/gemini-2.5-flash:generateContent"
        call = asyncio.ensure_future(chat.post(url, {"contents": []}))
        await until(arrived.is_set)
        call.cancel()

    arrived = threading.Event()
    chat.connect(lambda _: httpx2.Response(200, headers={"content-type": "application/json"}, content=body()), rpm=100)
    assert page_of(stream_of_run(chat, program)) == []


def test_answer_that_a_failure_discards_is_reset(chat):
    async def program():
        await chat.say(f"answer {chat.passes}")
        assert chat.passes > 1

    assert page_of(stream_of_run(chat, program)) == ["answer 2"]


def test_answer_that_a_shutdown_cuts_off_is_reset_by_the_next_worker(chat):
    async def program():
        try:
            await (chat.say("Send the ", chat.resumed) if chat.passes == 1 else chat.say("Do not."))
        finally:
            chat.resumed.set()

    pieces = chat.start(program).stream()
    with serving(chat.client, shutdown_timeout=0):
        cut = next(pieces)
    with serving(chat.client):
        assert (cut.text, page_of([cut, *pieces])) == ("Send the ", ["Do not."])


def test_retry_from_a_step_resets_what_it_discards(chat):
    @step
    async def draft():
        say_own("status", f"draft {chat.passes}")
        await chat.say(f"text {chat.passes}")

    async def program():
        await chat.say("plan")
        await draft()
        if chat.passes == 1:
            raise runstate.NonRetryableError("a bad draft")

    first = stream_of_run(chat, program)
    assert page_of(first) == ["plan", "draft 1", "text 1"]
    chat.job.retry(from_step=next(each.number for each in chat.job.steps() if each.kind == "step"))
    with serving(chat.client):
        assert page_of([*first, *chat.job.stream(after=first[-1].cursor)]) == ["plan", "draft 2", "text 2"]


@pytest.mark.parametrize("how", ["job", "run"])
def test_stopped_job_keeps_its_partial_answer(chat, how):
    async def program():
        try:
            await chat.say("Half an ", chat.resumed, "answer")
        finally:
            chat.resumed.set()

    turn = chat.client.child(key="turn")
    with runstate.use(turn):
        job = chat.start(program)
    with serving(chat.client):
        next(job.stream())
        job.cancel() if how == "job" else turn.stop()
        chat.resumed.wait(HANG_SECONDS)
    assert page_of(job.stream()) == ["Half an "]


@pytest.mark.parametrize("calls_again", [None, "at once", "after a replay"])
def test_stream_that_the_agent_closes_keeps_its_text_until_the_next_call(chat, calls_again):
    async def program():
        async with aclosing(chat.reply("Enough", chat.resumed, "!")) as chunks:
            await anext(chunks)
        if calls_again == "at once":
            await chat.say("Whole.")
        chat.resumed.set()
        await step(asyncio.sleep, name="rest")(0)
        if chat.passes == 1:
            raise RetryLater(0)
        if calls_again == "after a replay":
            await chat.say("Whole.")

    (text,) = page_of(stream_of_run(chat, program))
    assert text.startswith("Whole." if calls_again else "Enough")


def test_surrogate_pair_that_two_events_split_arrives_whole(chat):
    async def program():
        await chat.say("wave \ud83c", "\udf0a, half \udf0a")

    assert page_of(stream_of_run(chat, program)) == ["wave 🌊, half \ufffd"]


def test_job_returns_an_answer_whose_surrogate_pair_two_events_split(chat):
    async def program():
        pieces = ["Done ", "\ud83d", "\ude00"]
        await chat.say(*pieces)
        return "".join(pieces)

    job = chat.start(program)
    with serving(chat.client):
        assert [job.result(HANG_SECONDS)] == page_of(job.stream()) == ["Done 😀"]


# ---------------------------------------------------------------------- parts of the program's own


@pytest.mark.parametrize(
    ("again", "is_reset"),
    [(["Sea", "rching"], False), (["Searching", " more"], False), (["Sea"], True), (["Sea", "led"], True), ([], True)],
)
def test_replay_sends_only_what_differs_from_its_part(chat, again, is_reset):
    async def program():
        say_own("status", *(["Search", "ing"] if chat.passes == 1 else again))
        if chat.passes == 1:
            raise RetryLater(0)

    pieces = stream_of_run(chat, program)
    assert (page_of(pieces), any(each.reset for each in pieces)) == (["".join(again)] * bool(again), is_reset)


def test_each_block_is_a_part_and_one_that_is_not_repeated_is_reset(chat):
    @step(attempts=2, backoff=0)
    async def search():
        tries.append(1)
        say_own("status", "Searching")
        if len(tries) == 1:
            say_own("status", "No answer")
            raise OSError

    async def program():
        say_own("status", "Planning")
        await search()
        if chat.passes == 1:
            say_own("status", "Waiting")
            raise RetryLater(0)

    tries = []
    assert page_of(stream_of_run(chat, program)) == ["Planning", "Searching"]


def test_text_that_a_step_writes_with_the_function_of_an_enclosing_block_survives_a_replay(chat):
    async def program():
        @step(attempts=2, backoff=0)
        async def search():
            write(tries.pop())
            assert not tries

        with runstate.part("status") as write:
            write("Searching: ")
            await search()
        if chat.passes == 1:
            raise RetryLater(0)

    tries = ["found", "found nothing"]
    assert page_of(stream_of_run(chat, program)) == ["Searching: ", "found"]


def test_open_question_is_a_part_until_it_is_answered(chat):
    job = chat.start(lambda: runstate.aask({"pay": 5}))
    with serving(chat.client):
        pieces = job.stream()
        asked = next(pieces)
        chat.client.question(asked.part).answer(True)
        assert (asked.kind, asked.data, page_of([asked, *pieces])) == ("question", {"pay": 5}, [])


def test_question_of_a_cancelled_job_is_a_part_again_after_a_retry(chat):
    job = chat.start(lambda: runstate.aask({"pay": 5}))
    with serving(chat.client):
        wait_for(lambda: job.status().state == "delayed")
        job.cancel()
        *_, closed = job.stream()
        job.retry()
        reopened = next(job.stream(after=closed.cursor))
    assert (closed.data, reopened.part, reopened.data) == (None, closed.part, {"pay": 5})


def test_part_can_have_a_name_with_a_no_break_space_or_a_joiner(chat):
    names = ["Étape\u00a01", "👩\u200d💻", "می\u200cخوانم"]

    async def program():
        for name in [*names, "\ud83d\ude00"]:
            say_own(name, "Searching")

    assert [piece.name for piece in stream_of_run(chat, program)] == [*names, "😀"]


@pytest.mark.parametrize("part_name", ["two\nlines", "two\u2028lines", "half \ud83c"], ids=ascii)
def test_part_rejects_an_unprintable_name(part_name):
    with pytest.raises(ConfigError, match="must be a printable name"):
        say_own(part_name)


def test_part_does_nothing_outside_a_job_or_without_the_option(chat):
    async def program():
        say_own("status", "Searching")
        await chat.say("Hi")

    say_own("status", "Searching")
    with pytest.raises(ConfigError, match="can write only a string"):
        say_own("status", 5)
    job = chat.start(program, stream=False)
    with serving(chat.client), pytest.raises(runstate.NotFoundError, match=r"lacks stream=True.*job\.result\(\)"):
        list(job.stream())


@pytest.mark.parametrize(
    ("where", "warning"),
    [("once", "can be lost"), ("write in once", "can be lost"), ("thread", "its thread belongs to no job")],
)
def test_part_that_the_history_does_not_cover_is_reported(chat, caplog, where, warning):
    async def program():
        @chat.client.once
        async def search():
            say_own("status", "Searching") if where == "once" else write("Searching")

        with runstate.part("status") as write:
            if where == "thread":
                (thread := threading.Thread(target=say_own, args=["status", "Searching"])).start()
                thread.join()
            else:
                await search()

    stream_of_run(chat, program)
    assert sum(warning in each for each in caplog.messages) == 1


def test_part_in_a_task_without_a_job_is_reported_unless_it_is_meant_for_a_run(chat, caplog):
    async def route():
        with runstate.use(chat.client):
            say_own("visit", "Hello")

    async def tool(write):
        write("Searching")  # this function knows its job
        say_own("notes", "Found")

    async def program():
        with runstate.part("status") as write:
            for work in (route(), tool(write)):
                await outside.run(asyncio.create_task, work)

    outside = copy_context()
    assert page_of(stream_of_run(chat, program)) == ["Searching"]
    (warning,) = caplog.messages
    assert "part 'notes' is not streamed, because its task belongs to no job" in warning


def test_replay_check_writes_nothing(chat):
    async def program():
        say_own("status", f"pass {chat.passes}")
        await chat.say("Hi")

    job = chat.start(program)
    with serving(chat.client, check_replay=True):
        assert (page_of(job.stream()), chat.passes) == (["pass 1", "Hi"], 2)


# ---------------------------------------------------------------------- the transport


def test_text_is_whole_although_every_batch_is_shed(chat, shed_batches):
    async def program():
        await chat.say("Do ", "not.")
        say_own("report", *["word " * 1_000] * 40)
        await until(lambda: shed_batches)

    assert page_of(stream_of_run(chat, program, attempts=1)) == ["Do not.", "word " * 40_000]


def test_text_that_exceeds_one_write_arrives_without_a_further_piece_or_record(chat):
    async def program():
        say_own("report", report)
        await until(chat.resumed.is_set)

    report = "word " * 40_000
    job = chat.start(program, attempts=1)
    live = []
    with serving(chat.client):
        for piece in job.stream():
            live.append(piece)
            if page_of(live) == [report]:
                chat.resumed.set()
        assert job.result(HANG_SECONDS) is None


def test_long_part_names_do_not_make_the_write_of_a_record_too_large(chat, shed_batches):
    @step
    async def render():
        for _ in range(256):
            say_own("📄" * 256, "\x1b" * 256)  # JSON needs six bytes for each of the latter
        return secrets.token_urlsafe(200_000)

    async def program():
        await render()

    assert page_of(stream_of_run(chat, program, attempts=1)) == ["\x1b" * 256] * 256
    assert chat.job.result(HANG_SECONDS) is None


def test_jobs_of_one_worker_share_their_writes(client, name, monkeypatch):
    async def answer(_):
        started.append(1)
        await until(lambda: len(started) == 20)
        say_own("answer", "Hi")
        await until(done.is_set)

    async def note(sender, outboxes):
        sizes.append(len(outboxes))
        await send_batch(sender, outboxes)

    started, sizes, done = [], [], threading.Event()
    send_batch = outbox._Sender._send_batch
    monkeypatch.setattr(outbox._Sender, "_send_batch", note)
    monkeypatch.setattr(outbox, "BATCH_SECONDS", 0.5)
    queue = define(client, name, answer, agent=True, stream=True, concurrency=20)
    jobs = [queue.send(n) for n in range(20)]
    with serving(client):
        assert [next(job.stream()).text for job in jobs] == ["Hi"] * 20
        done.set()
    assert max(sizes) >= 10
    wait_for(lambda: not outbox._senders)


@pytest.mark.slow
def test_full_stream_warns_and_the_job_goes_on(chat, caplog):
    async def program():
        say_own("log", *["x" * 100_000] * 60)
        return "done"

    pieces = stream_of_run(chat, program)
    assert ([each.kind for each in pieces].count("incomplete"), pieces[-1].kind) == (1, "incomplete")
    assert chat.job.result() == "done"
    assert sum("limit of 4 MiB" in each for each in caplog.messages) == 1


@pytest.mark.parametrize("options", [{"stream": True}, {"stream": "yes", "durable": True}])
def test_option_needs_a_durable_queue_and_a_boolean(client, options):
    with pytest.raises(ConfigError, match=r"^stream: "):
        client.queue("chat", **options)
