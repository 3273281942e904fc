"""Follow `batches.md` from its dry run to its nightly job, and count the calls that each step pays for."""

import sys
from contextlib import closing
from dataclasses import replace

import pytest

from chaos.harness.processes import Program
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks, reader, run
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings

pytestmark = pytest.mark.slow

ROWS = 22
SUMMARY = r"^runstate: (\d+/\d+ rows|the reused rows|estimate for all)"


def test_each_step_pays_only_for_its_new_rows(memory, provider, tmp_path):
    grader, dry_run, full_run, new_prompt, top_up, retry, compare, nightly = blocks(DOCS / "batches.md")
    (tmp_path / "reviews.csv").write_text("text,label\n" + "".join(f"Good {n},positive\n" for n in range(ROWS)))
    for block in (grader, nightly):
        (tmp_path / block.file).write_text(block.text)
    provider.configure(text="Positive.")
    compare = replace(compare, printed=f"…: {ROWS} correct, 0 failed, $0.…\n" * 3)
    environ = reader(memory.environ(), "default")
    rs = memory.client(run="default")

    def paid_calls(block):
        provider.requests.clear()
        run([block], environ, tmp_path, warns=[SUMMARY, MOCK_HOST])
        return len(provider.requests)

    command = [sys.executable, nightly.file]
    worker = Program("worker", command, tmp_path / "log", environ=showing_warnings(environ), directory=tmp_path)
    with closing(worker):
        assert rs.queue("evaluate")("2027-03-01T03:00:00+01:00") == ROWS
        steps = [dry_run, full_run, new_prompt, top_up, retry, compare]
        assert [paid_calls(step) for step in steps] == [20, ROWS - 20, 20, 0, 0, 3 * ROWS]
        assert rs.queue("evaluate")("2027-03-02T03:00:00+01:00") == ROWS
        assert len(provider.requests) == 4 * ROWS  # the comparison's calls, and all rows again
        assert_quiet(worker.output(), MOCK_HOST)
    assert (tmp_path / "graded.csv").read_text().count(",positive,positive,,") == ROWS
