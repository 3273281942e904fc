"""Which processes share a `once` result: scripts, modules, other checkouts and released clients."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from runstate.testing import server
from tests.clients.released import installed
from tests.earlier_build import baseline_tree

pytestmark = pytest.mark.slow

PROGRAM = """
import dataclasses, multiprocessing, os, sys
import runstate

@dataclasses.dataclass
class Query:
    id: int

@runstate.once
def fetch(query):
    return os.getpid()

def main():
    print(fetch(Query(int(os.environ["QUERY"]))))

if __name__ == "__main__":
    if "spawn" in sys.argv:
        child = multiprocessing.get_context("spawn").Process(target=main)
        child.start()
        child.join()
    else:
        main()
"""
EDITED = PROGRAM.replace("os.getpid()", "abs(os.getpid())")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    with server():
        yield


def write(path: str, text: str = PROGRAM) -> str:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
    return path


def python(*arguments: str, path: Path | str = "", query: int = 7, warns: str = "") -> int:
    """Run a program and return the ID of the process that did the work."""
    environ = os.environ | {"PYTHONPATH": str(path), "QUERY": str(query), "RUNSTATE_RUN": "shared"}
    done = subprocess.run([sys.executable, *arguments], env=environ, capture_output=True, text=True, check=False)
    assert warns in done.stderr if warns else not done.stderr, done.stderr
    return int(done.stdout)


@pytest.mark.parametrize("marker", ["__init__.py", "README"], ids=["package", "namespace package"])
def test_a_module_shares_however_it_is_started(marker: str) -> None:
    for checkout in ("one", "two"):
        write(f"{checkout}/app/jobs.py")
        write(f"{checkout}/app/{marker}", "")
    first = python("one/app/jobs.py")
    assert python("two/app/jobs.py", "spawn") == first
    assert python("-m", "app.jobs", path="two") == first
    assert python("-c", "import app.jobs; app.jobs.main()", path="two") == first
    assert python("-c", "import jobs; jobs.main()", path="one/app") == first
    assert python(write("one/app/jobs.py", EDITED)) == first


def test_different_scripts_and_modules_each_keep_their_own_result() -> None:
    write("a/tools.py")
    write("b/tools.py")
    programs = [["-m", "a.tools"], ["-m", "b.tools"], [write("news.py")], [write("prices.py")]]
    results = [python(*programs[0]), *(python(*program, warns="a copy") for program in programs[1:])]
    assert len(set(results)) == len(programs)
    assert python("-c", "import prices; prices.main()", warns="a copy") == results[-1]


def test_different_scripts_share_under_an_explicit_name() -> None:
    named = PROGRAM.replace("@runstate.once", "@runstate.once(name='fetch')")
    assert python(write("news.py", named)) == python(write("prices.py", named))


def test_scripts_of_one_name_warn_when_both_directory_and_body_differ() -> None:
    assert python(write("one/main.py")) == python(write("two/main.py", EDITED), warns="name='fetch'")


@pytest.mark.parametrize("release", ["0.3.0", "baseline"])
def test_released_clients_share_results_except_for_rounded_integers(release: str) -> None:
    old = baseline_tree(1) / "sdk" if release == "baseline" else installed(release)
    script = write("jobs.py")
    assert python(script, path=old, query=2**60) == python(script, query=2**60)
    assert python(script) == python(script, path=old)
    assert python(script, path=old, query=2**62 + 1) != python(script, query=2**62 + 1)
