"""The harness of the manual's examples fails on a planted warning, unless the example expects it."""

import pytest

from chaos.harness import node_sdk
from tests.integration.support.doc_examples import Block, reader, run

pytestmark = pytest.mark.slow

WORKER = "# worker.py\n# stands for runstate.serve()\n"  # makes the harness run the block in the background
LOG = "import logging, runstate\nlogging.getLogger('runstate').warning('planted')\n"
PLANTED = {
    "logger": Block("python", LOG),
    "logger of a worker": Block("python", WORKER + LOG),
    "logger in a command": Block("sh", f'python -c "{LOG}"'),
    "Python warning in a worker's thread": Block(
        "python",
        f"{WORKER}import threading, warnings\nthreading.Thread(target=warnings.warn, args=['planted']).start()",
    ),
    "TypeScript worker": Block("ts", "// worker.ts\n// runstate.serve()\nconsole.warn('runstate: planted');"),
}


@pytest.mark.parametrize("source", PLANTED)
def test_example_fails_on_a_warning_that_it_does_not_expect(source, tmp_path):
    block = PLANTED[source]
    if block.language == "ts":
        if problem := node_sdk.node_problem():
            pytest.skip(problem)
        (tmp_path / "worker.js").write_text(block.text)
    with pytest.raises(AssertionError, match=r"declare them as expected:\n.*planted"):
        run([block], reader({}, "default"), tmp_path, warns=["another"])
    run([block], reader({}, "default"), tmp_path, warns=["planted"])
