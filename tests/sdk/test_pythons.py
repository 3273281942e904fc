"""Run the SDK on each supported Python, against a server on this interpreter."""

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.harness.builds import ROOT, tree_environ
from runstate.testing import Server
from tests.sdk.support.pythons import RELEASES, environment, found

LIFE = Path(__file__).with_name("programs") / "life.py"
# These cover code that reads bytecode, annotations or asyncio's internals, which a new Python can disable silently.
VERSION_DEPENDENT = [
    "core/runtime/test_awaiters.py",
    "core/runtime/test_loop.py::test_host_names_resolve_after_the_main_thread_has_ended",
    "core/values/test_lazy_annotations.py",
    "core/values/test_signatures.py",
    "limits/test_async_methods.py",
    "limits/test_deadlocks.py",
]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", params=RELEASES)
def python(request: pytest.FixtureRequest) -> Path:
    interpreter = found(request.param)
    if interpreter is None:
        pytest.skip(f"there is no Python {request.param} on this machine")
    return environment(interpreter, request.param)


def test_sdk_runs_without_warnings(python: Path, memory_server: Server) -> None:
    done = subprocess.run(
        [python, "-W", "error", "-X", "dev", LIFE],
        env=memory_server.environ(),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    # In this mode asyncio also logs slow callbacks, and on a busy machine any callback can be slow.
    said = [line for line in done.stderr.splitlines() if not line.startswith("Executing <")]
    assert (done.returncode, done.stdout, said) == (0, "well\n", [])


def test_version_dependent_tests_pass(python: Path, tmp_path: Path) -> None:
    options = [
        "-q",
        "--confcutdir=.",
        f"--basetemp={tmp_path}",
        "-pno:cacheprovider",
        "-ptests.sdk.support.other_python",
    ]
    done = subprocess.run(
        [python, "-m", "pytest", *options, *VERSION_DEPENDENT],
        cwd=ROOT / "tests" / "sdk",
        env=tree_environ() | {"SERVER_PYTHON": sys.executable},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
