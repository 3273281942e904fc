"""A stream has each piece of a job and its descendants once, or says that it has not."""

import pytest

from runstate_statemachine.diagnostics.tasks import streams as stream_query
from runstate_statemachine.primitives.streams import state
from runstate_statemachine.primitives.streams.state import CHUNKS, STREAMS
from runstate_statemachine.primitives.streams.task_streams import KEEP_MS
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, LEASE_MS, Family
from tests.statemachine.support.work import executed_lines

MARKER = stream_query.MARKER_TEXT


class Writers(Family):
    def __init__(self, **options):
        super().__init__(Driver(**{"reload_every": 3, **options}))
        self.driver.actor = self.driver.key("all", "admin", "read", "resource_config", "work")
        self.written = {}  # by token

    def fenced(self, task, *pieces, first=None, **fields):
        """Return a write. A piece is the text of the part "a", or else its fields."""
        delivery = self.deliveries[task]
        first = first or self.written.get(delivery["token"], 0) + 1
        self.written[delivery["token"]] = first - 1 + len(pieces)
        pieces = [{"key": "a", "text": each} if isinstance(each, str) else each for each in pieces]
        stream = {"first": first, "pieces": pieces, **fields}
        return {"messageId": delivery["message_id"], "token": delivery["token"], "stream": stream}

    def write(self, task, *pieces, **fields):
        return self.do("streams.append", writes=[self.fenced(task, *pieces, **fields)])["outcomes"][0]

    def record(self, task, record, *pieces):
        stream = self.fenced(task, *pieces)["stream"]
        records = [{"body": "", **record}]
        return self.driver.do(
            "messages.append-steps", format=1, records=records, stream=stream, **self.deliveries[task]
        )

    def ask(self, task, id_, number=1, **fields):
        wait = {"number": number, "kind": "wait", "name": id_, "question": id_, **fields}
        assert not self.record(task, wait).code

    def page(self, task, after=None, **fields):
        pages = self.driver.ask("streams.read", streams=[{"taskId": task, "after": after, **fields}])["pages"]
        return pages[0] if pages else None

    def pieces(self, task, after=None, **fields):
        while (page := self.page(task, after, **fields)) is not None:
            assert "error" not in page, page
            yield from page["pieces"]
            if not page["more"]:
                return
            after = page["cursor"]

    def texts(self, task, after=None, **fields):
        parts = {}
        for piece in self.pieces(task, after, **fields):
            parts[piece["part"]] = ("" if piece["reset"] else parts.get(piece["part"], "")) + piece["text"]
        return [text for text in parts.values() if text]

    def count(self, table):
        return len(self.driver.first.store.rows(table))


@pytest.fixture
def jobs():
    return Writers()


# ---------------------------------------------------------------------- writing


def test_resent_and_overlapping_writes_are_stored_once(jobs):
    task = jobs.start("lead")
    jobs.write(task, "Do ", "not ")
    jobs.write(task, "Do ", "not ", "send ", first=1)
    jobs.write(task, "Do ", first=1)
    assert not jobs.driver.applied.touched
    jobs.write(task, "send ", "it.\n🌊", first=3)
    assert jobs.texts(task) == ["Do not send it.\n🌊"]
    assert not jobs.driver.applied.events


def test_replaced_delivery_cannot_write_and_fails_no_other_write(jobs):
    task = jobs.start("lead")
    jobs.write(task, "cut")
    late = jobs.fenced(task, " late")
    jobs.settle(LEASE_MS)
    jobs.admit()
    own = jobs.fenced(task, {"key": "a", "reset": True}, {"key": "b", "text": "whole"})
    assert jobs.do("streams.append", writes=[late, own])["outcomes"] == ["stale", "written"]
    assert jobs.texts(task) == ["whole"]


def test_pieces_are_stored_with_their_record_or_not_at_all(jobs):
    task = jobs.start("lead")
    assert jobs.record(task, {"number": 1, "kind": "model"}, "Hi")["stream"] == "written"
    assert jobs.record(task, {"number": 5, "kind": "model"}, " there").code == "CONFLICT"
    assert jobs.texts(task) == ["Hi"]


def test_write_that_is_too_long_is_refused(jobs):
    write = jobs.fenced(jobs.start("lead"), "x" * 40_000, "x" * 40_000)
    assert "split the write" in jobs.driver.do("streams.append", writes=[write]).body["error"]["message"]


def test_another_space_can_neither_write_nor_read(jobs):
    task = jobs.start("lead")
    jobs.write(task, "secret")
    space = jobs.driver.new_space("other")
    other = {"space": space, "actor": jobs.driver.key("other", "work", "read", space=space)}
    assert jobs.driver.do("streams.append", writes=[jobs.fenced(task, "x")], **other)["outcomes"] == ["stale"]
    (page,) = jobs.driver.ask("streams.read", streams=[{"taskId": task}], **other)["pages"]
    assert (page["pieces"], page["error"]["code"]) == ([], "NOT_FOUND")


def test_append_costs_the_same_however_long_the_stream_is():
    jobs = Writers(reload_every=10**9, checked=False)
    task = jobs.start("lead")

    def cost():
        jobs.write(task, "x" * state.CHUNK_BYTES)
        return executed_lines(lambda: jobs.write(task, "word "))

    first = cost()
    assert max(cost() for _ in range(30)) < 1.2 * first
    for _ in range(100):
        jobs.write(task, "word ")
    assert jobs.count(CHUNKS) == 31


@pytest.mark.parametrize("end", ["pause", "expiry", "fail", "shutdown"])
def test_head_leaves_memory_when_its_delivery_ends(jobs, end):
    task = jobs.start("lead")
    jobs.write(task, "Hi")
    rows = jobs.driver.first.store.rows(STREAMS)
    assert not rows.is_settled(jobs.deliveries[task]["message_id"])
    {
        "pause": lambda: jobs.pause(task),
        "expiry": lambda: jobs.settle(LEASE_MS),
        "fail": lambda: jobs.fail(task),
        "shutdown": lambda: jobs.do("messages.take-back", **jobs.deliveries[task]),
    }[end]()
    assert rows.is_settled(jobs.deliveries[task]["message_id"])


@pytest.mark.parametrize("cause", ["gap", "earlier worker", "later worker"])
def test_missing_text_is_marked_once_in_the_stream_of_the_job_and_its_lead(jobs, cause):
    lead = jobs.start("lead")
    task = jobs.start("member", parent_id=lead)
    if cause == "earlier worker":
        jobs.ask_for(task, "approval")
    jobs.write(task, "Hi", first=2 if cause == "gap" else 1)
    if cause == "later worker":
        jobs.ask_for(task, "approval")
    assert sorted(jobs.texts(task)) == ["Hi", MARKER]
    jobs.ask_for(task, "again", number=1 if cause == "gap" else 2)
    assert sorted(jobs.texts(task)) == sorted(jobs.texts(lead)) == ["Hi", MARKER]


def test_full_stream_of_a_lead_has_one_marker_and_leaves_its_members_whole_at_level_7(monkeypatch):
    jobs = Writers(feature_level=7)
    monkeypatch.setattr(state, "BYTES_MAX", 25_000)
    lead = jobs.start("lead")
    members = [jobs.start(str(n), parent_id=lead) for n in range(4)]
    assert [jobs.write(each, "x" * 10_000) for each in members] == ["written"] * 4
    assert jobs.write(lead, "the answer") == "full"
    assert jobs.texts(lead) == ["x" * 10_000, "x" * 10_000, MARKER]
    assert jobs.texts(members[-1]) == ["x" * 10_000]


# ---------------------------------------------------------------------- reading


def test_reader_resumes_at_any_cursor(jobs, monkeypatch):
    monkeypatch.setattr(stream_query, "PAGE_BYTES", 10_000)
    task = jobs.start("lead")
    texts = [f"{n} 潮 " * 300 for n in range(12)]
    for n, text in enumerate(texts):
        jobs.write(task, {"key": str(n), "text": text[:5]}, {"key": str(n), "text": text[5:]})
    jobs.complete(task)
    assert (jobs.page(task)["more"], "state" in jobs.page(task)) == (True, False)
    pieces = list(jobs.pieces(task))
    assert [piece["text"] for piece in pieces] == texts
    for n, piece in enumerate(pieces):
        assert jobs.texts(task, piece["cursor"]) == texts[n + 1 :]
    assert jobs.page(task, pieces[-1]["cursor"])["state"] == "SUCCEEDED"


def test_large_response_leaves_the_later_streams_to_the_next_read(jobs, monkeypatch):
    monkeypatch.setattr(stream_query, "RESPONSE_BYTES", 15_000)
    tasks = [jobs.start(str(n)) for n in range(3)]
    for task in tasks:
        jobs.write(task, "x" * 10_000)
    pages = jobs.driver.ask("streams.read", streams=[{"taskId": task} for task in tasks])["pages"]
    assert [page["index"] for page in pages] == [0, 1]


def test_cursor_of_another_stream_is_an_error_for_that_reader_only(jobs):
    first, second, silent = (jobs.start(key) for key in "abc")
    jobs.write(first, "Hi")
    jobs.write(second, "Ho")
    cursor = jobs.page(first)["cursor"]
    wrong = [(second, cursor), (silent, cursor), (first, "9-0-1"), (first, "0-999-1"), (first, "nonsense")]
    positions = [{"taskId": task, "after": after} for task, after in [*wrong, (first, cursor), (second, None)]]
    pages = jobs.driver.ask("streams.read", streams=positions)["pages"]
    assert [page["error"]["code"] for page in pages[:-1]] == ["CURSOR_EXPIRED"] * len(wrong)
    assert (pages[-1]["index"], pages[-1]["pieces"][0]["text"]) == (6, "Ho")


def test_stream_has_every_level_below_its_job_also_after_a_retry(jobs):
    lead = jobs.start("lead", input=1)
    middle = jobs.start("middle", input=1, parent_id=lead)
    leaf = jobs.start("leaf", parent_id=middle)
    jobs.write(lead, "plan")
    jobs.fail(lead)
    assert jobs.page(lead)["state"] == "FAILED"
    cursor = jobs.page(lead)["cursor"]
    retried = jobs.retry(lead)
    jobs.write(leaf, "notes")
    jobs.write(retried, {"key": "0.1.status", "kind": "text", "name": "status", "text": "done"})
    assert "state" not in jobs.page(lead)
    assert jobs.texts(lead, cursor) == jobs.texts(retried, cursor) == ["notes", "done"]
    assert jobs.texts(middle) == jobs.texts(leaf) == ["notes"]
    assert jobs.texts(lead, own=True) == ["plan", "done"]
    described = [(each["jobId"], each["queue"], each["kind"], each.get("name")) for each in jobs.pieces(lead, cursor)]
    assert described == [(leaf, "agents", "model", None), (lead, "agents", "text", "status")]


@pytest.mark.parametrize("has_stream", [False, True])
@pytest.mark.parametrize("end", ["complete", "fail", "cancel"])
def test_end_of_a_job_wakes_its_readers(jobs, end, has_stream):
    task = jobs.start("lead")
    if has_stream:
        jobs.write(task)
    request = stream_query.ReadStreams(streams=(stream_query.StreamPosition(task_id=task),))
    topics = set(stream_query._topics(jobs.driver.first.view(jobs.driver.space, jobs.driver.actor), request))
    assert jobs.page(task) is None
    getattr(jobs, end)(task)
    assert topics & set(jobs.driver.applied.touched)
    assert ("error" in jobs.page(task)) == (end == "complete" and not has_stream)


# ---------------------------------------------------------------------- questions


@pytest.mark.parametrize("cause", ["answer", "timeout", "step", "cancel", "success"])
def test_question_is_reset_when_it_closes(jobs, cause):
    lead = jobs.start("lead")
    task = jobs.start("member", parent_id=lead)
    jobs.record(task, {"number": 1, "kind": "step"})
    jobs.ask(task, "qst_1", 2, parent=1)
    (piece,) = jobs.pieces(lead)
    assert (piece["kind"], piece["part"], piece["text"], piece["jobId"]) == ("question", "qst_1", '"qst_1"', task)
    {
        "answer": lambda: jobs.do("tasks.send", task_id=task, topic="qst_1", data=True),
        "timeout": lambda: jobs.record(task, {"number": 3, "kind": "outcome", "ends": 2}),
        "step": lambda: jobs.record(task, {"number": 3, "kind": "outcome", "ends": 1}),
        "cancel": lambda: jobs.cancel(task),
        "success": lambda: jobs.complete(task),
    }[cause]()
    assert [(each["part"], each["reset"], each["text"]) for each in jobs.pieces(lead, piece["cursor"])] == [
        ("qst_1", True, "")
    ]


def test_question_stays_through_a_failure_and_returns_with_the_retry_of_a_cancelled_job(jobs):
    task = jobs.start("lead", input=1)
    jobs.ask(task, "qst_1")
    jobs.fail(task)
    assert jobs.texts(task) == ['"qst_1"']
    jobs.cancel(second := jobs.retry(task))
    assert jobs.texts(task) == []
    jobs.write(jobs.retry(second))
    assert jobs.texts(task) == ['"qst_1"']


def test_question_of_a_job_that_does_not_stream_is_left_out(jobs):
    lead = jobs.start("lead")
    jobs.write(jobs.start("member", parent_id=lead), "notes")
    jobs.ask_for(lead, "qst_1", question="Pay?")
    assert jobs.texts(lead) == ["notes"]


# ---------------------------------------------------------------------- deletion


@pytest.mark.parametrize("keep_ms", [0, DAY_MS])
def test_stream_is_deleted_in_steps_after_the_success_and_is_never_read_in_part(jobs, monkeypatch, keep_ms):
    monkeypatch.setattr(state, "STEP_RECORDS", 4)
    task = jobs.start("lead")
    for _ in range(4):
        jobs.write(task, "x" * 10_000, keepMs=keep_ms)
    jobs.complete(task)
    jobs.driver.apply(advance_ms=max(keep_ms, KEEP_MS) - 1)
    assert jobs.texts(task) == ["x" * 40_000]
    for left in (3, 2, 1, 0):
        jobs.driver.apply(advance_ms=1)
        assert jobs.count(CHUNKS) == left
        assert "call job.result()" in jobs.page(task)["error"]["message"]
    assert jobs.count(STREAMS) == 0


def test_lead_that_does_not_stream_keeps_its_members_text_as_long_as_its_history(jobs):
    lead = jobs.start("lead")
    jobs.write(jobs.start("member", parent_id=lead), "notes")
    step = {"number": 1, "kind": "step", "body": ""}
    jobs.do("messages.append-steps", format=1, records=[step], keep_ms=DAY_MS, **jobs.deliveries[lead])
    jobs.complete(lead)
    jobs.settle(2 * KEEP_MS)
    assert jobs.texts(lead) == ["notes"]


def test_member_that_outlives_its_lead_keeps_its_own_stream(jobs):
    lead = jobs.start("lead")
    task = jobs.start("member", parent_id=lead)
    jobs.write(task, "Do not ")
    jobs.pause(task)
    jobs.complete(lead)
    jobs.settle(KEEP_MS)
    jobs.do("tasks.wake", task_id=task)
    jobs.write(jobs.admit(), "send it.")
    assert (jobs.texts(task), jobs.count(STREAMS)) == (["Do not send it."], 1)


@pytest.mark.parametrize("how", ["ttl", "run"])
def test_stream_is_deleted_with_the_newest_generation_of_its_job(jobs, how):
    task = jobs.start("lead", input=1, ttl_ms=0)
    jobs.write(task, "x" * 10_000)
    jobs.cancel(task)
    jobs.pause(retried := jobs.retry(task))
    jobs.settle(2 * DAY_MS)
    assert jobs.texts(retried) == ["x" * 10_000]
    consumers = jobs.driver.ask("ops.storage")["consumers"]
    assert [each["bytes"] // 10_000 for each in consumers if each["kind"] == "STREAMS"] == [1]
    if how == "ttl":
        jobs.cancel(retried)
        jobs.settle(KEEP_MS)
    else:
        jobs.do("scopes.cancel", scope_id=jobs.run)
        jobs.do("purges.create", scope_id=jobs.run)
        jobs.settle()
    assert (jobs.count(STREAMS), jobs.count(CHUNKS)) == (0, 0)


@pytest.mark.parametrize("repeats", [1, 2_000])
def test_purged_run_leaves_the_stream_of_a_lead_outside_it_and_cursors_stay_valid(jobs, repeats):
    lead = jobs.start("lead")
    run = jobs.do("scopes.create", parent_id=jobs.run)["id"]
    member = jobs.start("member", parent_id=lead, scope_id=run)
    for word in ("Do ", "not ", "send."):
        jobs.write(member, {"key": "private", "kind": "text", "name": "private", "text": "private\n🌊" * repeats})
        jobs.write(lead, word)
    jobs.ask(member, "q", question="private")
    cursors = [piece["cursor"] for piece in jobs.pieces(lead)]
    jobs.complete(member)
    jobs.do("scopes.cancel", scope_id=run)
    jobs.do("purges.create", scope_id=run)
    jobs.settle()
    assert "private" not in str(jobs.driver.first.store.dump())
    rest = ["".join(jobs.texts(lead, cursor)).removesuffix(MARKER) for cursor in cursors]
    assert rest == ["Do not send.", "not send.", "not send.", "send.", "send.", "", ""]
    assert (jobs.texts(lead), jobs.count(state.COPIES)) == (["Do not send.", MARKER], 0)


def test_only_a_member_in_another_run_adds_a_record_which_goes_with_the_stream(jobs):
    lead = jobs.start("lead")
    _, [gathered] = jobs.gather(lead, ["gathered"])
    jobs.write(gathered, "notes")
    run = jobs.do("scopes.create", parent_id=jobs.run)["id"]
    jobs.write(jobs.start("member", parent_id=lead, scope_id=run), "notes")
    assert jobs.count(state.COPIES) == 1
    jobs.complete(lead)
    jobs.settle(KEEP_MS)
    assert jobs.count(state.COPIES) == 0
