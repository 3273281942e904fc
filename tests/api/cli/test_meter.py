"""`runstate meter`, as a process around agents that use the providers' official clients."""

import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
from decimal import Decimal

import pytest

import runstate.testing
from chaos.harness.waiting import eventually
from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from runstate_api.cli import main
from runstate_api.cli.meter import session
from runstate_api.cli.meter.variables import command_environment, command_line, provider_urls
from tests.integration.support.doc_examples import blocks

METER = [sys.executable, "-m", "runstate_api.cli", "meter"]
OFFICIAL_CLIENTS = """
import anthropic, openai
messages = [{"role": "user", "content": "Name a river."}]
print(openai.OpenAI().responses.create(model="gpt-4o", input="Name a river.").output_text)
with anthropic.Anthropic().messages.stream(model="claude-haiku-4-5", messages=messages, max_tokens=64_000) as stream:
    print(stream.get_final_text())
"""
# It makes as many calls as its argument says, and succeeds even if one is refused.
CARELESS_AGENT = """
import contextlib, json, os, sys, urllib.request
body = json.dumps({"model": "gpt-4o", "input": "Name a river."}).encode()
with contextlib.suppress(OSError):
    for _ in range(int(sys.argv[1])):
        urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/responses", body).read()
"""
COUNTS_INTERRUPTS = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, awaited := {signal.SIGINT, signal.SIGUSR1})
print("ready", flush=True)
count = 0
while signal.sigwait(awaited) == signal.SIGINT:
    print("interrupted", flush=True)
    count += 1
sys.exit(10 + count)
"""


@pytest.fixture
def rs(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith(("_proxy", "_api_base", "_api_url"))]:
        monkeypatch.delenv(name)
    with runstate.testing.server() as server:
        yield server.client()


@pytest.fixture(autouse=True)
def provider(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))  # without the developer's own agents
    with Provider() as made:
        urls = {"OPENAI": f"{made.url}/v1", "ANTHROPIC": made.url, "GOOGLE_GEMINI": made.url}
        for name, url in urls.items():
            monkeypatch.setenv(f"{name}_BASE_URL", url)
            monkeypatch.setenv(f"{name}_API_KEY", "test")
        made.configure(text="the Nile", output_tokens=2000)
        yield made


def meter(*options, agent=CARELESS_AGENT, calls=1):
    command = [*METER, *options, "--provider", "openai", "--", sys.executable, "-c", agent, str(calls)]
    return subprocess.run(command, capture_output=True, text=True)


def spent(done):
    return Decimal(re.search(r"runstate: spent (\S+) USD", done.stderr)[1])


@pytest.mark.slow
def test_official_clients_are_charged_their_bill(rs, provider):
    rs.setup(budgets={"per-customer": {"limit": 100, "by": "customer"}})
    options = ["--budget", "0.10", "--reserve", "estimate"]  # less than the worst case
    options += ["--charge", "per-customer", "--tag", "customer=acme"]
    done = subprocess.run([*METER, *options, sys.executable, "-c", OFFICIAL_CLIENTS], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "the Nile\n" * 2), done.stderr
    (key,) = rs.budgets.keys("per-customer")
    assert (key["key"], Decimal(key["spent"]), spent(done)) == ("acme", provider.bill, provider.bill)


@pytest.mark.slow
def test_commands_of_the_manual_meter_their_agents(rs, provider, tmp_path):
    """Each agent is a stand-in that takes its URL from where the real one does."""
    (block,) = (block for block in blocks(DOCS / "endpoint.md") if block.language == "sh")
    version = '[ "$1" = --version ] && echo opencode v2.2.5 && exit'
    for name in ("claude", "codex", "opencode", "python"):
        url = "${2#openai_base_url=}" if name == "codex" else "$OPENAI_BASE_URL"
        (tmp_path / name).write_text(
            f"#!/bin/sh\n{version}\nOPENAI_BASE_URL={url} exec {sys.executable} {tmp_path}/agent.py 1"
        )
        (tmp_path / name).chmod(0o700)
    (tmp_path / "agent.py").write_text(CARELESS_AGENT)
    script = f"PATH={tmp_path}\n" + block.text.replace("runstate meter", shlex.join(METER))
    script = script.replace("https://api.openai.com", provider.url)
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True)
    assert (done.returncode, done.stderr.count(" in 1 call"), provider.stats()["calls"]) == (0, 4, 4), done.stderr


def test_prices_may_have_an_exponent(rs):
    done = meter("--budget", "1", "--prices", '{"gpt-4o": {"input": 0e0, "output": 2.5E+00}}')
    assert spent(done) == Decimal("0.005")


def test_a_command_without_a_call_is_reported_while_it_runs(rs, monkeypatch, capsys):
    def run_until_reported(*_):
        eventually(lambda: "in its first minute" in capsys.readouterr().err, what="the warning")
        return 0

    monkeypatch.setattr(session, "FIRST_CALL_SECONDS", 0)
    monkeypatch.setattr(session, "run_command", run_until_reported)
    assert main(["meter", "--budget", "1", "--", "agent"]) == 0


def test_each_command_has_its_own_budget_and_fails_at_it(rs, provider):
    capped = meter("--budget", "0.21", calls=20)
    assert (capped.returncode, spent(capped)) == (70, provider.bill)
    assert "too little is left of --budget 0.21" in capped.stderr
    assert provider.stats()["calls"] == 3  # of $0.02 each: a fourth could cost $0.16
    assert meter("--budget", "0.21", calls=2).returncode == 0


@pytest.fixture
def no_cluster(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("RUNSTATE_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_budget_needs_no_cluster_and_the_command_gets_none(no_cluster, provider, tmp_path):
    agent = f"{CARELESS_AGENT}\nprint([name for name in os.environ if name.startswith('RUNSTATE')])"
    done = meter("--budget", "0.21", agent=agent, calls=10)
    assert (done.returncode, done.stdout, spent(done), provider.stats()["calls"]) == (70, "[]\n", provider.bill, 3)
    assert done.stderr.splitlines()[:2] == [
        "runstate: no cluster is configured, so a private in-memory server counts this command's spending",
        f"runstate: forwarding to {provider.url}/v1",
    ]
    assert (done.stderr.count("forwarding"), list(tmp_path.iterdir())) == (1, [])


@pytest.mark.parametrize("flag", ["--name=team", "--charge=plan", "--tag=a=b", "--run=agents", "--input-tpm=5"])
def test_flag_that_promises_sharing_needs_a_cluster(no_cluster, capsys, flag):
    assert main(["meter", "--budget", "5", flag, "--", "true"]) == 64
    assert f"{flag.split('=')[0]} needs a cluster" in capsys.readouterr().err


@pytest.mark.parametrize("setting", ["file", "RUNSTATE_API_KEY", "RUNSTATE_ENDPOINTS"])
def test_cluster_that_is_unreachable_or_half_configured_is_an_error(no_cluster, monkeypatch, tmp_path, setting):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        if setting == "file":
            (tmp_path / ".runstate").mkdir()
            url = f"http://127.0.0.1:{unused.getsockname()[1]}"
            (tmp_path / ".runstate" / "env").write_text(f"RUNSTATE_ENDPOINTS={url}\nRUNSTATE_API_KEY=key")
        else:
            monkeypatch.setenv(setting, "")
        status = main(["meter", "--budget", "5", "--", "touch", "ran"])
    assert (status, (tmp_path / "ran").exists()) == (70 if setting == "file" else 64, False)


def test_unusable_proxy_is_reported_before_the_command_starts(rs, monkeypatch, capsys):
    monkeypatch.setenv("ALL_PROXY", "socks4://127.0.0.1:1")
    assert main(["meter", "--budget", "5", "--", "true"]) == 64
    assert capsys.readouterr().err.startswith("runstate: ALL_PROXY: the meter cannot use this proxy")


@pytest.mark.slow
def test_commands_of_one_name_share_their_limits(rs, provider):
    assert meter("--name", "team", "--budget", "0.21", "--rpm", "3", calls=2).returncode == 0
    second = meter("--name", "team", calls=2)
    assert (second.returncode, "limits set team" in second.stderr, provider.stats()["calls"]) == (70, True, 3)
    rs.budgets.update("team", limit=5)
    rs.scopes.create().quota("team:rpm").cooldown(3600)  # a slow machine has given it time to refill
    third = meter("--name", "team", "--timeout", "0")
    assert (third.returncode, "team:rpm" in third.stderr, provider.stats()["calls"]) == (70, True, 3)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGINT, -signal.SIGINT)])
def test_signal_reaches_the_command(rs, number, status):
    command = [*METER, "--budget", "5", "--", "sh", "-c", "echo ready; exec sleep 60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        running.stdout.readline()
        running.send_signal(number)
        errors = running.stderr.read()
    assert (running.returncode, "bypassed the meter" in errors, "spent 0.00 USD" in errors) == (status, True, True)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs the setsid command")
def test_ctrl_c_reaches_the_command_once(rs):
    keyboard, terminal = pty.openpty()
    command = ["setsid", "--ctty", *METER, "--budget", "5", "--", sys.executable, "-c", COUNTS_INTERRUPTS]
    with subprocess.Popen(command, stdin=terminal, stdout=subprocess.PIPE) as running:
        running.stdout.readline()
        running.send_signal(signal.SIGSTOP)  # so that a second signal could not merge with the first
        os.write(keyboard, b"\x03")
        running.stdout.readline()
        running.send_signal(signal.SIGCONT)
        running.send_signal(signal.SIGUSR1)
    os.close(keyboard)
    os.close(terminal)
    assert running.returncode == 11


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("--budget 5", 64, "no command given"),
        ("-- true", 64, "nothing to limit"),
        ("--rpm 60 -- true", 64, "add --name"),
        ("--budget 5 --prices {m:1} -- true", 64, "--prices: invalid JSON"),
        ("--budget 5 --base-url https://host -- true", 64, "must be VARIABLE=URL"),
        ("--budget 5 --base-url GROQ_BASE_URL=host -- true", 64, "GROQ_BASE_URL: must be a provider's base URL"),
        ("--budget 5 -- codex exec", 64, "codex ignores OPENAI_BASE_URL"),
        ("--charge plan -- true", 64, "add --tag customer=VALUE"),
        ("--charge missing -- true", 70, "'missing'"),
        ("--name team --budget 6 -- true", 70, "runstate limits set team --limit 6"),
        ("--budget 5 -- /no/such/agent", 127, "failed to start"),
    ],
)
def test_mistake_is_reported_before_the_command_starts(rs, capsys, arguments, status, message):
    rs.setup(budgets={"team": 5, "plan": {"limit": 5, "by": "customer"}})
    assert main(["meter", *arguments.split()]) == status
    assert message in capsys.readouterr().err


def test_variable_that_is_set_decides_where_its_provider_is():
    urls, assumed = provider_urls(
        {"OPENAI_API_BASE": "https://gateway.test/v1"}, ["ANTHROPIC_BASE_URL=https://other.test"]
    )
    assert urls == {
        **dict.fromkeys(("OPENAI_BASE_URL", "OPENAI_API_BASE"), "https://gateway.test/v1"),
        **dict.fromkeys(("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE", "ANTHROPIC_API_URL"), "https://other.test"),
        "GOOGLE_GEMINI_BASE_URL": "https://generativelanguage.googleapis.com",
        "GEMINI_API_BASE": "https://generativelanguage.googleapis.com/v1beta",
    }
    assert [each.url for each in assumed] == [urls["GOOGLE_GEMINI_BASE_URL"]]
    urls, _ = provider_urls({"GEMINI_API_BASE": "https://gateway.test/v1beta/"}, [])
    assert urls["GOOGLE_GEMINI_BASE_URL"] == "https://gateway.test"


def test_command_gets_the_local_url_and_no_proxy_for_it():
    local = {"OPENAI_BASE_URL": "http://127.0.0.1:1/secret"}
    words = ["url={OPENAI_BASE_URL}", "${OPENAI_BASE_URL}", "{OTHER}"]
    assert command_line(words, local) == ["url=http://127.0.0.1:1/secret", *words[1:]]
    environment = command_environment({"https_proxy": "http://proxy.test", "NO_PROXY": ".internal"}, local)
    assert environment["no_proxy"] == environment["NO_PROXY"] == ".internal,127.0.0.1"
