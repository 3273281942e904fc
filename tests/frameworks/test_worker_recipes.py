"""Run the recipes of `sdk/examples/recipes` as processes, through deploys, crashes and outages."""

import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager

import httpx
import pytest

import runstate
import runstate.testing
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import eventually
from tests.quiet import assert_quiet, showing_warnings
from tests.sdk.support.pythons import SDK

SETTINGS = """
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}}
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
SECRET_KEY = "test"
"""
SIGN_UP = """
import sys, django.core.management, runstate
django.setup()
for command in ("makemigrations", "migrate"):
    django.core.management.call_command(command, verbosity=0)
from shop.jobs import sign_up
sign_up("ada", "ada@example.com")
runstate.configure(endpoints=sys.argv[1], timeout=0.2)
sign_up("bob", "bob@example.com")
"""
# Four jobs overlap in each attempt. Each sets a tag and reports a message of its own, and then fails.
SENTRY = """
import asyncio, concurrent.futures, functools, json, threading, runstate, sentry_sdk

events = []

class Recorder(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

sentry_sdk.init = functools.partial(sentry_sdk.init, transport=Recorder(), auto_enabling_integrations=False)
import monitoring

overlap = threading.Barrier(4)

def fail(customer):
    sentry_sdk.capture_message(customer)
    raise KeyError(customer)

def threaded(customer):
    with sentry_sdk.isolation_scope():
        sentry_sdk.set_tag("own", customer)
        overlap.wait()
        fail(customer)

async def asynchronous(customer):
    with sentry_sdk.isolation_scope():
        sentry_sdk.set_tag("own", customer)
        await asyncio.to_thread(overlap.wait)
        fail(customer)

jobs, expected = [], {}
for handler, customers in {threaded: ["acme", "globex"], asynchronous: ["hooli", "initech"]}.items():
    queue = runstate.queue(handler.__name__, handler, attempts=2, backoff=0, concurrency=2)
    for customer in customers:
        with runstate.use(runstate.child(key=customer, tags={"customer": customer})):
            jobs.append(queue.send(customer))
            tags = {"customer": customer, "queue": queue.name, "job": jobs[-1].id, "run": runstate.run_id()}
            expected[repr(customer)] = tags
(worker := threading.Thread(target=runstate.serve, kwargs={"signal": (stop := threading.Event())})).start()
for job in jobs:
    list(job.events())
stop.set()
worker.join()
with sentry_sdk.isolation_scope(), concurrent.futures.ThreadPoolExecutor() as pool:  # outside any job
    sentry_sdk.set_tag("own", "pool")
    pool.submit(sentry_sdk.capture_message, "pool")
print(json.dumps([expected, events], default=str))
"""
CONNECTIONS = """
import threading, django, runstate
from asgiref.sync import sync_to_async
from django.db import connections

django.setup()
used = []

def query(number):
    used.append(connection := connections["default"])
    connection.cursor().execute("select 1")
    if number == 0:
        connection.connection.close()  # stands for a restart of the database
    return number

async def aquery(number):
    return await sync_to_async(query)(number)

queues = [runstate.queue(handler.__name__, handler, attempts=1) for handler in (query, aquery)]
(worker := threading.Thread(target=runstate.serve)).start()
print([queue.gather([0, 1, 2, 3]) for queue in queues])
runstate.finish()
worker.join()
print(len(used), {connection.connection for connection in used})
"""
OPEN_TRANSACTION = """
import threading, django, runstate
from django.db import connection, transaction

django.setup()
used = set()

@runstate.queue("query", attempts=1)
def query(number):
    used.add(threading.current_thread())
    inherited = connection.in_atomic_block
    transaction.atomic().__enter__()
    connection.cursor().execute("select 1")
    return inherited

(worker := threading.Thread(target=lambda: runstate.serve(reuse_threads=True))).start()
try:
    print({query(number) for number in range(10)}, len(used) < 10)
finally:
    runstate.finish()
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    shutil.copytree(SDK / "examples/recipes", tmp_path, dirs_exist_ok=True)
    (tmp_path / "shop/migrations").mkdir()
    (tmp_path / "shop/migrations/__init__.py").touch()
    (tmp_path / "settings.py").write_text(SETTINGS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")


@pytest.fixture
def server(provider):
    with runstate.testing.server() as made:
        yield made


@contextmanager
def python(*arguments, warns=()):
    command, environ = [sys.executable, *arguments], showing_warnings(os.environ)
    with tempfile.TemporaryFile("w+") as log:
        with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=log, text=True) as process:
            try:
                yield process
            finally:
                process.kill()
                log.seek(0)
                print(logged := log.read(), file=sys.stderr)
        assert_quiet(logged, *warns)


def output(process):
    return process.communicate(timeout=60)[0]


def wait_for_events(client, type, number):
    def found():
        events = [event for event in client.events.list(limit=1000)["events"] if event["type"] == type]
        return len(events) >= number and events

    return eventually(found, within_seconds=60, what=f"{number} of {type}")


def test_django_worker_runs_a_job_sent_on_commit_and_resends_one_lost_in_an_outage(server):
    client = server.client()
    with PortBlock() as unused:
        down = f"http://127.0.0.1:{unused.ports[0]}"
        with python("-c", SIGN_UP, down, warns=["no cluster is running"]) as producer:
            assert producer.wait(60) == 0
    assert [event["payload"]["label"] for event in wait_for_events(client, "task.submitted", 1)] == ["1"]

    client.mailboxes.pause("welcome")  # so that the resend also finds the row that has a job
    with python("-m", "django", "worker") as worker:
        wait_for_events(client, "timer.created", 1)
        server.advance("5m")
        wait_for_events(client, "task.succeeded", 1)
        client.mailboxes.resume("welcome")
        wait_for_events(client, "task.succeeded", 3)
        worker.terminate()
        assert sorted(re.findall(r"To: (\w+)@", output(worker))) == ["ada", "bob"]
        assert worker.returncode == 0
    with closing(sqlite3.connect("db")) as database:
        assert database.execute("SELECT * FROM shop_pendingwelcome").fetchall() == []


def test_sentry_gets_each_final_failure_with_the_tags_of_its_own_job(monkeypatch):
    monkeypatch.delenv("SENTRY_DSN", raising=False)
    with python("-c", SENTRY, warns=["failed on attempt .* KeyError"]) as program:
        expected, events = json.loads(output(program))
    failures = [(event["exception"]["values"][-1]["value"], event["tags"]) for event in events if "exception" in event]
    assert (len(failures), dict(failures)) == (4, expected)
    assert '"vars"' not in json.dumps(events)
    messages = [event for event in events if "exception" not in event]
    assert len(messages) == 9
    assert [event["tags"] for event in messages] == [{"own": event["message"]} for event in messages]


def test_each_attempt_gets_its_own_django_connection_and_closes_it():
    with python("-c", CONNECTIONS) as program:
        assert output(program) == "[[0, 1, 2, 3], [0, 1, 2, 3]]\n8 {None}\n"


def test_a_reused_thread_inherits_no_open_transaction():
    with python("-c", OPEN_TRANSACTION) as program:
        assert output(program) == "{False} True\n"


def test_fastapi_server_finishes_its_running_job_on_sigterm():
    with PortBlock() as block, python("-m", "uvicorn", "fastapi_worker:app", "--port", str(block.ports[0])) as server:

        def post():
            try:
                return httpx.post(f"http://127.0.0.1:{block.ports[0]}/summaries?text=abc", trust_env=False).json()
            except httpx.ConnectError:
                return None

        job = eventually(post, within_seconds=60, what="the server responds")["job"]
        with runstate.Runstate() as client:
            task = client.scope(client.run_id()).task(job)
            task.await_admission()
            server.terminate()
            assert server.wait(30) in (0, -signal.SIGTERM)  # uvicorn raises the signal again
            assert (task.status()["state"], task.status()["attempt"]) == ("SUCCEEDED", 1)
