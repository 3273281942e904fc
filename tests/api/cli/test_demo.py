"""`runstate demo`: its checks fail on bad evidence, it passes on a real cluster, and it always cleans up."""

import asyncio
import io
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import psutil
import pytest

from chaos.harness.cluster import tree_environ
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate_api.cli import main
from runstate_api.cli.core.errors import EXIT_FAILED
from runstate_api.cli.demo import session
from runstate_api.cli.demo.checks import Check, Evidence, Failover, Result, check_rate, run_checks
from runstate_api.cli.demo.display import Display
from runstate_api.cli.demo.records import CallFinished, CallStarted, Grant, Record, append_record, read_records
from runstate_api.cli.demo.workload import CALLS_PER_WINDOW, JOBS, NODES, RESERVE_USD, WORKERS
from runstate_api.cli.local import supervisor

# Two jobs. The first attempt at job 2 was killed during its second model call.
GOOD = Evidence(
    jobs=[1, 2],
    results=[Result(1, "one"), Result(2, "two")],
    redeliveries=1,
    records=[
        Grant(0.0, 0.01),
        CallStarted("worker-1", 1, 1),
        CallFinished(1, "one", Decimal("0.0001")),
        Grant(0.1, 0.11),
        CallStarted("worker-2", 2, 1),
        CallFinished(2, "draft", Decimal("0.0001")),
        Grant(0.2, 0.21),
        CallStarted("worker-2", 2, 2, stuck=True),
        Grant(5.1, 5.11),
        CallStarted("worker-1", 2, 2),
        CallFinished(2, "two", Decimal("0.0001")),
    ],
    spent_usd=Decimal("0.0003") + RESERVE_USD,
    reserved_usd=Decimal(0),
    failover=Failover("n1", "n3", 0.42),
)
FIRST_CALL_AGAIN = [Grant(5.0, 5.01), CallStarted("worker-1", 2, 1)]

HANG_SECONDS = 280  # only ends a test that hangs; no test asserts how long the demo takes


def test_good_evidence_passes_all_checks() -> None:
    assert [check.passed for check in run_checks(GOOD)] == [True] * 5


@pytest.mark.parametrize(
    ("change", "name", "line"),
    [
        ({"results": GOOD.results[:1]}, "One result per job", "jobs with no result: 2"),
        ({"results": [*GOOD.results, Result(1, "one")]}, "One result per job", "jobs with more than one result: 1"),
        ({"results": [Result(1, "one")] * 2}, "One result per job", "jobs with no result: 2"),
        ({"results": [Result(1, "one"), Result(2, "one")]}, "One result per job", "no worker recorded: 2"),
        (
            {"records": [*GOOD.records, *FIRST_CALL_AGAIN], "spent_usd": GOOD.spent_usd + RESERVE_USD},
            "No finished call repeated",
            "call 1 ran 2 times",
        ),
        (
            {"records": [*GOOD.records[:-2], GOOD.records[-1]], "spent_usd": Decimal("0.0003")},
            "No finished call repeated",
            "no worker resumed it",
        ),
        ({"records": [*GOOD.records, *[Grant(9.0, 9.5)] * 11]}, "Rate limit respected", "11 calls were granted within"),
        ({"records": GOOD.records[1:]}, "Rate limit respected", "1 call started without a grant"),
        ({"spent_usd": Decimal("0.002300000001")}, "Exact spending", "$0.002300000001; the workers recorded $0.0003"),
        ({"spent_usd": Decimal("0.0003")}, "Exact spending", "charged $0.0003; the workers recorded $0.0003"),
        ({"reserved_usd": RESERVE_USD}, "Exact spending", "$0.002 is still reserved"),
        ({"failover": None}, "Leader failover", "not measured"),
        ({"failover": Failover("n1", "n1", 0.01)}, "Leader failover", "n1 -> n1"),
    ],
)
def test_bad_evidence_fails_the_matching_check(change: dict[str, Any], name: str, line: str) -> None:
    (failed,) = [check for check in run_checks(replace(GOOD, **change)) if not check.passed]
    assert failed.name == name
    assert line in "\n".join(failed.lines)


def test_no_check_passes_without_evidence() -> None:
    nothing = Evidence([1], [], 0, [], Decimal(0), Decimal(0), None)
    assert not any(check.passed for check in run_checks(nothing))


def rate_of(grants: Sequence[Grant]) -> Check:
    return check_rate(replace(GOOD, records=grants))


def burst(at: float) -> list[Grant]:
    return [Grant(at, at + 0.001)] * CALLS_PER_WINDOW


def test_rate_check_accepts_a_full_burst_in_each_window() -> None:
    check = rate_of([*burst(0.0), *burst(1.0), *burst(2.0)])
    assert check.passed
    assert check.lines[0] == "at most 10 of 30 calls in any 1 s window (limit 10)"


@pytest.mark.parametrize("gap", [0.2, 0.99])
def test_rate_check_slides_across_second_boundaries(gap: float) -> None:
    assert not rate_of([*burst(0.9), Grant(0.9 + gap, 0.901 + gap)]).passed


def test_rate_check_accepts_responses_delayed_by_a_failover() -> None:
    assert rate_of([*[Grant(0.0, 0.9)] * CALLS_PER_WINDOW, *burst(1.0)]).passed


def test_rate_check_counts_calls_that_waited_longer_than_a_window() -> None:
    assert rate_of([Grant(0.0, 1.5)] * 2 * CALLS_PER_WINDOW).passed
    assert not rate_of([Grant(0.0, 1.5)] * (2 * CALLS_PER_WINDOW + 1)).passed


def test_records_keep_exact_costs_and_skip_an_incomplete_line(tmp_path: Path) -> None:
    record: Record = CallFinished(1, "one", Decimal("0.00012625"))
    append_record(tmp_path / "worker-1.jsonl", record)
    with (tmp_path / "worker-1.jsonl").open("a") as file:
        file.write('{"type": "Gra')
    assert read_records(tmp_path) == [record]


def test_failed_check_is_printed_and_sets_the_exit_status(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def lose_a_result(*_: object) -> Evidence:
        return replace(GOOD, results=GOOD.results[:1])

    monkeypatch.setattr(session, "run_scenario", lose_a_result)
    assert main(["demo"]) == EXIT_FAILED
    output = capsys.readouterr().out
    assert "FAIL  One result per job\n      1 result for 2 jobs" in output
    assert "1 of 5 checks failed." in output


@pytest.mark.parametrize(
    ("script", "status", "message"),
    [
        ("kill -TERM $PPID; exec sleep 600", 128 + signal.SIGTERM, "was interrupted by SIGTERM and has cleaned up"),
        ("exit 3", EXIT_FAILED, "stopped because a process failed: n2 died: exit status 3"),
    ],
    ids=["SIGTERM", "process failure"],
)
def test_early_end_removes_all_processes_and_files(script, status, message, tmp_path, monkeypatch, capsys):
    before, children = set(psutil.Process().children()), set()

    async def scenario(local, processes, display):
        processes.start(supervisor.Program("n1", ("sleep", "600"), local.directory / "n1.log"))
        while not children:
            await asyncio.sleep(0.01)
            children.update(set(psutil.Process().children()) - before)
        processes.start(supervisor.Program("n2", ("sh", "-c", script), local.directory / "n2.log"))
        await asyncio.Event().wait()

    monkeypatch.setattr(session, "run_scenario", scenario)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert main(["demo"]) == status
    assert f"runstate: the demo {message}" in capsys.readouterr().err
    assert not any(map(is_running, children))
    assert not list(tmp_path.iterdir())


def test_terminal_keeps_the_progress_bar_below_the_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", "xterm")
    terminal = Terminal()
    display = Display(terminal)
    display.progress(1, 2)
    display.step("a step")
    assert re.search(r"a step\n +\[#{15}\.{15}\] 1/2 jobs done$", terminal.getvalue())
    display.clear_progress()
    assert terminal.getvalue().endswith("\r\x1b[K")


def test_help_does_not_load_the_sdk() -> None:
    code = "import sys, runstate_api.cli as cli; cli.parser(); assert 'runstate' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Program]:
    """A running demo, whose user has settings for another cluster. That cluster must receive no connection."""
    (tmp_path / "tmp").mkdir()
    (tmp_path / "project" / ".runstate").mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as other_cluster:
        url = f"http://127.0.0.1:{other_cluster.getsockname()[1]}"
        (tmp_path / "project" / ".runstate" / "env").write_text(f"RUNSTATE_ENDPOINTS={url}\n")
        environ = tree_environ() | {
            "TMPDIR": str(tmp_path / "tmp"),
            "RUNSTATE_ENDPOINTS": url,
            "RUNSTATE_API_KEY": "another-key",
            "RUNSTATE_CA_FILE": str(tmp_path / "missing.pem"),
            "RUNSTATE_NODE_DATA": str(tmp_path / "project" / ".runstate" / "data"),
        }
        command = [sys.executable, "-m", "runstate_api.cli", "demo"]
        program = Program("demo", command, tmp_path / "output", environ=environ, directory=tmp_path / "project")
        try:
            yield program
        finally:
            program.close()
        other_cluster.setblocking(False)
        with pytest.raises(BlockingIOError):
            other_cluster.accept()
    assert sorted(path.name for path in (tmp_path / "project").rglob("*")) == [".runstate", "env"]


def children_at_work(demo: Program) -> list[psutil.Process]:
    """Wait until the demo has started all its processes, and return them."""
    eventually(lambda: "Submitted" in demo.output() or not demo.alive, within_seconds=HANG_SECONDS, what=demo.log_tail)
    assert demo.alive, demo.log_tail()
    children = psutil.Process(demo.pid).children(recursive=True)
    assert len(children) >= NODES + WORKERS - 2  # the demo may already have killed two
    return children


def is_running(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.slow
@pytest.mark.real_time("starts real nodes")
def test_demo_survives_both_faults_and_cleans_up(demo: Program, tmp_path: Path) -> None:
    children = children_at_work(demo)
    assert demo.wait(HANG_SECONDS) == 0, demo.log_tail()
    output = demo.output()
    assert re.search(r"SIGKILL worker-\d, which is in call 2 of job .*SIGKILL n\d, the leader", output, re.DOTALL)
    assert re.search(rf"{JOBS} results for {JOBS} jobs; [1-9]\d* attempts? redelivered", output)
    amounts = re.search(r"the cluster charged \$(0\.\d+); the workers recorded \$(0\.\d+)\n", output)
    assert amounts is not None
    assert Decimal(amounts[1]) == Decimal(amounts[2]) + RESERVE_USD
    assert re.search(r"killed in call 2 of job \d+; worker-\d resumed at that call\n +call 1 ran 1 time\n", output)
    assert "plus the $0.002 reservation of 1 killed call" in output
    assert "All 5 checks passed.\nNext: start your own cluster with `runstate up`" in output
    assert "\x1b" not in output
    assert not any(map(is_running, children))
    assert not list((tmp_path / "tmp").iterdir())


@pytest.mark.slow
@pytest.mark.real_time("starts real nodes")
def test_ctrl_c_removes_all_processes_and_files(demo: Program, tmp_path: Path) -> None:
    children = children_at_work(demo)
    demo.send(signal.SIGINT)
    for child in children:  # Ctrl-C reaches the whole process group
        with suppress(psutil.NoSuchProcess):
            child.send_signal(signal.SIGINT)
    assert demo.wait(HANG_SECONDS) == 128 + signal.SIGINT, demo.log_tail()
    assert demo.output().endswith("runstate: the demo was interrupted by SIGINT and has cleaned up\n")
    assert "Traceback" not in demo.output()
    assert not any(map(is_running, children))
    assert not list((tmp_path / "tmp").iterdir())


@pytest.mark.slow
@pytest.mark.real_time("starts real nodes")
def test_no_process_outlives_a_killed_demo(demo: Program) -> None:
    children = children_at_work(demo)
    demo.kill()
    eventually(lambda: not any(map(is_running, children)), within_seconds=HANG_SECONDS, what="all children exit")
