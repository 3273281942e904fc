"""The SDK in a process that gevent has patched. The scenarios are in `programs/greenlets.py`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.waiting import HANG_SECONDS

PROGRAM = Path(__file__).parents[2] / "programs" / "greenlets.py"

pytestmark = pytest.mark.slow


def run(when, scenario, variables):
    done = subprocess.run(
        [sys.executable, os.fspath(PROGRAM), when, scenario],
        env=tree_environ() | variables,
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "well\n", ""), done.stderr


@pytest.mark.parametrize("scenario", ["verbs", "queues", "interruptions", "sigterm", "fork"])
def test_greenlets_use_the_sdk(memory_server, scenario):
    run("first", scenario, memory_server.environ())


@pytest.mark.parametrize("scenario", ["verbs", "queues"])
@pytest.mark.parametrize("when", ["after_import", "after_use"])
def test_patching_after_import_or_first_use_works(memory_server, when, scenario):
    run(when, scenario, memory_server.environ())


@pytest.mark.real_time("computes for longer than a real lease")
def test_leases_are_renewed_while_a_greenlet_computes(memory_server):
    run("first", "computing", memory_server.environ())
