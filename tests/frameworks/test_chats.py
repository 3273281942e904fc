"""Take the example of `chats.md` through follow-ups, kills, deploys, a stop and an erasure, on three nodes.

For a longer chat and the times of its turns, run this file with `CHAT_TURNS=300 pytest -s`.
"""

import json
import os
import random
import re
import statistics
import subprocess
import time
from contextlib import closing, suppress
from urllib.parse import urlencode

import httpx
import pytest
from playwright.sync_api import expect, sync_playwright

import runstate
from chaos.harness import http, node_sdk
from chaos.harness.local_cluster import local_cluster
from chaos.harness.waiting import HANG_SECONDS, eventually
from ops.docgen.pages import DOCS
from runstate_cluster.backup.format import Reader
from runstate_statemachine import registry
from runstate_statemachine.core.declarations import QUERIES, Access
from tests.api.support import cli
from tests.console.screen import browser_path, launch, screen
from tests.frameworks.chat_service import PAGE_CHARACTERS, ChatService
from tests.integration.support.doc_examples import blocks
from tests.typescript.tools import tsc

TURNS = int(os.environ.get("CHAT_TURNS", 30))
SECRET = "4111-1111-1111-1111"


@pytest.fixture
def cluster():
    with local_cluster(3) as started:
        yield started


@pytest.fixture(params=["python", "ts"])
def service(request, cluster, tmp_path):
    if request.param == "ts" and not node_sdk.has_node():
        pytest.skip(f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
    with ChatService(request.param, cluster.environment, tmp_path) as started:
        yield started


@pytest.fixture
def client(cluster):
    settings = {"api_key": cluster.api_key, "space_id": cluster.environment["RUNSTATE_SPACE_ID"]}
    with runstate.Runstate(endpoints=[node.url for node in cluster.nodes], run="service", **settings) as made:
        yield made


def remote(client, name):
    return client.queue(name, lambda _: None)


@pytest.mark.skipif(not node_sdk.has_node(), reason=f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
def test_typescript_passes_a_strict_type_check(memory, tmp_path):
    with ChatService("ts", memory.environ(), tmp_path) as service:
        tsc(service.folder)


@pytest.mark.timeout(300 + 3 * TURNS)
def test_long_chat_answers_each_message_once_through_kills_and_deploys(service, cluster, client):
    def post():
        word = f"m{len(sent)}"
        pasted = " word" * 20_000 if len(sent) % 10 == 5 else ""
        sent.append(word)
        job_ids.append(service.call("post", "acme", "trip", word, word + pasted))

    chance = random.Random(0)
    turns = remote(client, "turns")
    sent = []
    job_ids = []
    quiet_seconds = []
    for number in range(TURNS):
        began = time.monotonic()
        post()
        if number % 10 == 3:
            time.sleep(chance.uniform(0, quiet_seconds[-1]))
            if number % 30 == 23:
                cluster.kill_leader()
            else:
                service.worker.kill() if number % 30 == 3 else service.worker.terminate()
                service.start_worker()
        for _ in range(number % 2 * 2):
            time.sleep(chance.uniform(0, min(quiet_seconds)))
            post()
        turns.job(job_ids[-1]).result(HANG_SECONDS)
        if number % 2 == 0:
            quiet_seconds.append(time.monotonic() - began)

    assert " ".join(service.replies()).split() == sent
    assert service.page_sizes == {PAGE_CHARACTERS}
    assert len(set(job_ids)) < len(sent), "no follow-up has reached a running turn"
    steps = [step for id_ in set(job_ids) for step in turns.job(id_).steps()]
    calls = sum(step.kind == "model" and step.state != "discarded" for step in steps)
    assert 0 <= len(service.requests) - calls <= TURNS // 10, "an incident repeats only the call in progress"
    third = len(quiet_seconds) // 3
    medians = [round(1000 * statistics.median(quiet_seconds[at * third : (at + 1) * third])) for at in range(3)]
    print(f"{len(sent)} messages, {len(set(job_ids))} jobs, {len(service.requests)} calls, {calls} of them recorded")
    print(f"median ms of the turns without a follow-up, in each third of the chat: {medians}")


def test_next_turn_answers_the_messages_of_a_stopped_one(service, client):
    service.is_answering.clear()
    first = service.call("post", "acme", "trip", "1", "Book")
    eventually(lambda: service.requests, what="the model call")
    assert [service.call("post", "acme", "trip", "2", "Tuesday") for _ in range(2)] == [first, first]
    service.call("stop", "acme", "trip")
    second = service.call("post", "acme", "trip", "3", "Monday")
    service.db["query"]("UPDATE messages SET job = NULL WHERE id = '3'")  # as if the web server had died
    service.is_answering.set()
    remote(client, "turns").job(second).result(HANG_SECONDS)
    assert (service.replies(), service.db["last_job"]("trip")) == (["Book Tuesday Monday"], second)


@pytest.mark.parametrize("is_asking", [False, True])
def test_correction_does_not_wait_for_a_question(service, client, is_asking):
    service.is_answering.clear()
    job = remote(client, "turns").job(service.call("post", "acme", "trip", "1", "Fly"))
    eventually(lambda: service.requests, what="the model call")
    if is_asking:
        service.is_answering.set()
        eventually(job.questions, what="the question")
    assert service.call("post", "acme", "trip", "2", "Tuesday") == job.id
    service.is_answering.set()
    assert job.result(HANG_SECONDS) == "Fly Tuesday"


def test_refused_message_holds_up_no_later_one(service, client):
    turns = remote(client, "turns")
    refused = turns.job(service.call("post", "acme", "trip", "1", "Bad"))
    eventually(lambda: refused.status().state == "failed", what="the failure")
    assert turns.job(service.call("post", "acme", "trip", "2", "Hello")).result(HANG_SECONDS) == "Hello"
    assert service.requests.count(["Bad"]) == 1


def test_turn_after_a_stop_knows_what_the_stopped_one_has_done(service, client):
    turns = remote(client, "turns")
    service.is_finishing.clear()
    stopped = turns.job(service.call("post", "acme", "trip", "1", "Fly"))
    eventually(stopped.questions, what="the question")[0].answer(True)
    next(piece for piece in stopped.stream() if piece.text == "Fly")
    service.call("stop", "acme", "trip")
    service.is_finishing.set()
    turns.job(service.call("post", "acme", "trip", "2", "Again")).result(HANG_SECONDS)
    [note] = service.notes
    assert json.loads(note.partition(": ")[2]) == [
        ["book", {"id": "call_1", "arguments": "{}"}],
        ["book", {"id": "call_1", "result": "booked"}],
    ]


def test_message_starts_a_turn_if_the_customer_has_no_such_previous_one(service):
    service.is_answering.clear()
    first = service.call("post", "acme", "trip", "1", "Book")
    assert service.call("post", "globex", "trip", "2", "Tuesday") != first


@pytest.mark.skipif(browser_path() is None, reason="no Chromium here; on Debian: apt-get install chromium")
@pytest.mark.parametrize("service", ["ts"], indirect=True)
def test_page_streams_a_chat_through_reloads_a_lost_connection_a_kill_a_question_and_a_stop(service):
    def say(text):
        page.get_by_role("textbox").fill(text)
        tab.button("Send").click()
        expect(page.get_by_role("textbox")).to_have_value("")

    def shows(*texts):
        expect(page.get_by_role("article")).to_have_text([*earlier, *texts])

    earlier = []
    url = service.serve_page()
    with sync_playwright() as playwright, closing(launch(playwright)) as browser, screen(browser, url) as tab:
        page = tab.page
        tab.accepted += ["net::ERR_"]
        page.set_extra_http_headers({"X-Customer": "acme"})
        page.goto(url)
        expect(page.locator("footer")).to_have_text("$0.00")

        service.is_finishing.clear()
        say("Lisbon")
        shows("Lisbon", "read_pageLisbon")
        page.reload()
        shows("Lisbon", "read_pageLisbon")
        say("Tuesday")
        shows("Lisbon", "Tuesday", "read_pageLisbon")
        service.call("disconnect")
        expect(page.get_by_role("status")).to_have_text("Reconnecting")
        service.is_finishing.set()
        shows("Lisbon", "Tuesday", "read_pageLisbonread_pageTuesday")
        expect(page.locator("footer")).to_have_text("$0.0024")
        earlier += ["Lisbon", "read_pageLisbon", "Tuesday", "read_pageTuesday"]
        page.reload()
        shows()

        say("Fly")
        expect(tab.button("Approve")).to_be_visible()
        page.reload()
        with page.expect_request("**/answers") as asked:
            service.is_finishing.clear()
            page.route("**/answers", lambda route: route.abort(), times=1)
            tab.button("Approve").click()
        for headers, status in (({}, 401), ({"X-Customer": "globex"}, 410)):
            assert httpx.post(asked.value.url, content=asked.value.post_data, headers=headers).status_code == status
        tab.button("Approve").click()
        shows("Fly", "bookFly")
        service.worker.kill()
        service.is_finishing.set()
        service.start_worker()
        eventually(lambda: "Fly booked" in service.replies(), what="the new worker's reply")
        shows("Fly", "bookFly booked")
        earlier += ["Fly", "bookFly booked"]

        expect(tab.button("Stop")).to_be_hidden()
        service.is_finishing.clear()
        say("Porto")
        shows("Porto", "read_pagePorto")
        tab.button("Stop").click()
        shows("Porto", "read_page has finishedPortocancelled")
        page.reload()
        shows("Porto", "read_page has finishedPortocancelled")


@pytest.mark.skipif(browser_path() is None, reason="no Chromium here; on Debian: apt-get install chromium")
@pytest.mark.skipif(not node_sdk.has_node(), reason=f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
def test_page_keeps_unsent_text_orders_a_message_after_stop_and_notices_a_retry(memory, tmp_path):
    with (
        ChatService("ts", memory.environ(), tmp_path) as service,
        sync_playwright() as playwright,
        closing(launch(playwright)) as browser,
        screen(browser, service.serve_page()) as tab,
    ):
        page = tab.page
        box = page.get_by_role("textbox")
        articles = page.get_by_role("article")
        tab.accepted += ["net::ERR_"]
        page.set_extra_http_headers({"X-Customer": "acme"})
        page.goto(tab.url)
        expect(page.locator("footer")).to_have_text("$0.00")
        assert (
            page.request.post(
                f"{tab.url}/api/chat/trip/messages", data={"id": "1", "text": " "}, headers={"X-Customer": "acme"}
            ).status
            == 400
        )
        page.route("**/messages", lambda route: route.abort(), times=1)
        box.fill("Fly")
        tab.button("Send").click()
        expect(page.get_by_role("status")).not_to_be_empty()
        page.reload()
        expect(box).to_have_value("Fly")

        tab.button("Send").click()
        expect(tab.button("Approve")).to_be_visible()
        tab.button("Stop").click()
        stopped = ["Fly", "book has no result, but may have runcancelled"]
        expect(articles).to_have_text(stopped)
        job_id = service.db["last_job"]('["acme","trip"]')
        assert cli.run(tmp_path, "retry", job_id, environ=service.environ).status == 0
        expect(tab.button("Approve")).to_be_visible()

        stops = []
        page.route("**/stop", lambda route: stops.append(route))
        tab.button("Stop").click()
        box.fill("Porto")
        tab.button("Send").click()
        expect(tab.button("Send")).to_be_disabled()
        stops[0].continue_()
        expect(articles).to_have_text([*stopped, "Porto", "read_pagePorto"])


def places_with_secret(service, cluster, ids):
    """Search every query that has no argument or takes one of the IDs, an export and a new backup."""
    assert registry.PRIMITIVES  # which declare the queries
    texts = {}
    space_id = cluster.environment["RUNSTATE_SPACE_ID"]
    url = cluster.leader().url
    for query in (each for each in QUERIES.values() if each.method == "GET" and each.name != "events.watch"):
        is_of_space = query.access is Access.SPACE
        prefix = cluster.space_path if is_of_space else "/admin/v1"
        key = cluster.api_key if is_of_space else cluster.operator_key
        limit = urlencode({"limit": 1000} if "limit" in query.request.__struct_fields__ else {})
        for path in {re.sub(r"\{\w+\}", id_, query.path) for id_ in (space_id, *ids)}:
            texts[path] = http.call(url, "GET", f"{prefix}{path}?{limit}", key=key).body
    for command in (["backup", "backup"], ["space", "export", space_id, "export"]):
        subprocess.run(
            ["runstate", *command, f"--data={cluster.data}"], cwd=service.folder, env=service.environ, check=True
        )
    texts["export"] = (service.folder / "export").read_text()
    with (service.folder / "backup").open("rb") as backup:
        texts["backup"] = list(Reader(backup))
    return {name for name, text in texts.items() if SECRET in str(text)}


@pytest.mark.parametrize("by_operator", [False, True])
def test_erased_customer_is_in_no_read_export_or_backup_and_its_money_stays(service, cluster, client, by_operator):
    turns = remote(client, "turns")
    job_ids = [service.call("post", "acme", SECRET, "1", SECRET), service.call("post", "globex", "trip", "1", "Hello")]
    assert [turns.job(id_).result(HANG_SECONDS) for id_ in job_ids] == [SECRET, "Hello"]
    assert service.call("cost", "acme", SECRET) == "0.0012"
    with runstate.use(client.child(key="acme")):
        asker = remote(client, "builders").send(SECRET)
    [question] = eventually(asker.questions, what="the question")
    events = http.call(cluster.leader().url, "GET", f"{cluster.space_path}/events?limit=1000", key=cluster.api_key)
    ids = {question.id, *re.findall(r"[a-z]{3}_[0-9a-f]{20}", re.sub(r"evt_\w+", "", str(events.body)))}
    assert places_with_secret(service, cluster, ids) >= {"/events", "/questions", "export", "backup"}
    cluster.kill_leader()
    if by_operator:
        cluster.wait_all_ready()
        commands = next(block.text for block in blocks(DOCS / "chats.md") if block.language == "sh")
        subprocess.run(["bash", "-ec", commands.replace("\n", " --yes\n")], env=service.environ, check=True)
    else:
        service.call("erase", "acme")
    assert places_with_secret(service, cluster, ids) == set()
    bill = client.budgets.spending("openai", by="tag:customer")
    assert [(row["name"], row["amount"]) for row in bill["rows"]] == [("acme", "0.0012"), ("globex", "0.0012")]
    assert turns.job(job_ids[1]).result(0) == "Hello"


def test_sandbox_outlasts_a_wait_and_is_deleted_however_its_job_ends(service, client):
    def boxes():
        return {path.name for path in (service.folder / "boxes").iterdir()}

    def is_retried():
        with suppress(runstate.ConflictError):
            cancelled.retry()
            return True

    builders = remote(client, "builders")
    approved, cancelled = map(builders.send, ["ls", "rm"])
    with runstate.use(client.child("customer", key="acme", tags={"customer": "acme"})):
        builders.send("cat")
    eventually(lambda: len(builders.questions()) == 3, what="the questions")
    assert len(boxes()) == 3
    cancelled.cancel()
    service.call("erase", "acme")
    eventually(lambda: boxes() == {approved.id}, what="the failure hooks")
    approved.questions()[0].answer(True)
    assert (approved.result(HANG_SECONDS), boxes()) == ("ran ls", set())
    eventually(is_retried, what="the end of the hook")
    eventually(cancelled.questions, what="the retry's question")[0].answer(True)
    assert (cancelled.result(HANG_SECONDS), boxes()) == ("ran rm", set())
