"""Run the Django and FastAPI recipes of `ops/docs/workers.md` as processes, and stop them as a deploy does."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager

import httpx
import pytest

import runstate
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import eventually
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import sections
from tests.quiet import assert_quiet, showing_warnings

BLOCKS = dict(sections((DOCS / "workers.md").read_text(encoding="utf-8")))
SETTINGS = """
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}}
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
SECRET_KEY = "test"
"""
SIGN_UP = """
import django.core.management
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from shop.jobs import sign_up, welcome
welcome(sign_up("ada", "ada@example.com").pk)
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
    for block in (*BLOCKS["Django"], *BLOCKS["FastAPI"]):
        path = tmp_path / block.text.partition("\n")[0].removeprefix("# ")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block.text)
    (tmp_path / "settings.py").write_text(SETTINGS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")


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


def test_django_worker_runs_a_job_sent_on_commit_and_exits_on_sigterm():
    with python("-m", "django", "worker") as worker:
        with python("-c", SIGN_UP) as producer:
            assert producer.wait(60) == 0
        worker.terminate()
        assert output(worker).count("To: ada@example.com") == 1
        assert worker.returncode == 0


def test_each_attempt_gets_its_own_django_connection_and_closes_it():
    with python("-c", CONNECTIONS) as program:
        assert output(program) == "[[0, 1, 2, 3], [0, 1, 2, 3]]\n8 {None}\n"


def test_a_reused_thread_inherits_no_open_transaction():
    with python("-c", OPEN_TRANSACTION) as program:
        assert output(program) == "{False} True\n"


def test_fastapi_server_finishes_its_running_job_on_sigterm():
    with PortBlock() as block, python("-m", "uvicorn", "app:app", "--port", str(block.ports[0])) as server:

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
