"""Run each example as its docstring describes: several concurrent processes, all of which must exit on their own."""

import re
import sqlite3
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Space
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.quiet import assert_quiet, showing_warnings
from tests.sdk.support.pythons import SDK

pytestmark = pytest.mark.slow

EXAMPLES = SDK / "examples"

Start = Callable[..., Program]


@pytest.fixture
def start(shared_space: Space, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Start]:
    """Return a function that starts an example in this test's run and temporary directory."""
    started: list[Program] = []

    def begin(example: str, *arguments: str) -> Program:
        command = [sys.executable, "-W", "error", str(EXAMPLES / f"{example}.py"), *arguments]
        environ = {
            **tree_environ(),
            **shared_space.environ(),
            "PYTHONPATH": str(SDK),
            "RUNSTATE_RUN": request.node.name,
            "TMPDIR": str(tmp_path),
        }
        name = f"{example}-{len(started)}"
        started.append(Program(name, command, tmp_path / name, environ=showing_warnings(environ)))
        return started[-1]

    yield begin
    for program in started:
        program.close()


def said(*programs: Program, warns: Sequence[str] = ()) -> str:
    """Wait for the programs to exit successfully with no other warnings, and return their combined output."""
    for program in programs:
        assert program.wait(HANG_SECONDS) == 0, program.log_tail()
        assert_quiet(program.output(), *warns)
    return "".join(program.output() for program in programs)


def test_every_example_is_run_here() -> None:
    text = Path(__file__).read_text()
    assert [path.stem for path in EXAMPLES.glob("*.py") if f'start("{path.stem}"' not in text] == []


def test_a_swarm_researches_each_company_once(start: Start) -> None:
    agents = [start("research_swarm") for _ in range(3)]
    text = said(*agents)
    assert sum(map(int, re.findall(r"researched (\d+) of 10", text))) == 10
    reports = Counter(line for line in text.splitlines() if "found by" in line)
    assert len(reports) == 10
    assert set(reports.values()) == {3}


def test_crawlers_share_pages_and_a_limit(start: Start) -> None:
    text = said(start("rate_limited_crawler"), start("rate_limited_crawler"))
    pages = re.findall(r"fetched /(\d+)", text)
    assert sorted(map(int, pages)) == list(range(1, 33))


def test_agents_never_overdraw_their_budget(start: Start) -> None:
    text = said(start("budgeted_model_calls"), start("budgeted_model_calls"))
    paid = sum(round(100 * float(usd)) for usd in re.findall(r"paid ([\d.]+)", text))
    seen = [round(100 * float(usd)) for usd in re.findall(r"have spent ([\d.]+) of 5.00", text)]
    assert len(seen) == 2
    assert max(seen) == paid  # reported by the last agent to exit
    assert 400 < paid <= 500


def test_a_fleet_reviews_everything(start: Start) -> None:
    workers = [start("worker_fleet") for _ in range(2)]
    for worker in workers:
        eventually(lambda worker=worker: "started in run" in worker.output(), what=worker.log_tail)
    assert "30 documents reviewed" in said(start("worker_fleet", "send"))
    assert len(set(re.findall(r"(report-\d+).pdf: reviewed", said(*workers, warns=["simulated failure"])))) == 30


def test_fan_out_accepts_three_drafts(start: Start) -> None:
    writers = [start("fan_out") for _ in range(2)]
    assert said(start("fan_out", "pick")).count("accepted: On ") == 3
    assert said(*writers).count("written") >= 3


def pause_between_writes(leader, path):
    """Pause the leader if its term has lines left, and return whether it was paused.

    The ledger is locked meanwhile, because a process that is paused in a transaction blocks every other writer.
    """
    with closing(sqlite3.connect(path, timeout=HANG_SECONDS)) as ledger:
        ledger.execute("BEGIN EXCLUSIVE")
        (lines,) = ledger.execute("SELECT count(*) FROM lines").fetchone()
        if lines % 3 == 0:
            return False
        leader.pause()
        return True


@pytest.mark.real_time("pauses a process for longer than the example's lease of 3 s")
def test_paused_leader_is_fenced_out(start: Start, tmp_path: Path) -> None:
    sleeper = start("leader")
    eventually(lambda: "is the leader, term" in sleeper.output(), what=sleeper.log_tail)
    (path,) = tmp_path.glob("ledger-*.db")
    eventually(lambda: pause_between_writes(sleeper, path), what=sleeper.log_tail)
    other = start("leader")
    eventually(lambda: "is the leader, term" in other.output(), what=other.log_tail)
    sleeper.resume()
    assert re.search(r"lost leadership: term \d+ is over", said(sleeper, other, warns=["claim 'leader' was lost"]))
    with closing(sqlite3.connect(path)) as ledger:
        terms = [fence for (fence,) in ledger.execute("SELECT fence FROM lines ORDER BY number")]
    assert len(terms) >= 24
    assert terms == sorted(terms)
