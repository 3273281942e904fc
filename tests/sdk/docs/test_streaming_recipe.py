"""Run the streaming recipe of `ops/docs/reference/durable.md` with an answer that arrives at once, as in a replay."""

import os
import subprocess
import sys

import pytest

from chaos.harness.waiting import HANG_SECONDS
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import sections

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("token", ["A line of the answer. ", "🌊" * 8], ids=["ASCII", "emoji"])
def test_answer_that_exceeds_an_event_reaches_the_page(memory_server, token):
    page = (DOCS / "reference/durable.md").read_text(encoding="utf-8")
    recipe = dict(sections(page))["Stream tokens to a page"][0].text
    program = recipe.replace('["The ", "Nile."]', f"[{token!r}] * 300")
    environ = {**memory_server.environ(), "RUNSTATE_RUN": f"stream {len(token)}", "PYTHONUTF8": "1"}
    shown = subprocess.check_output([sys.executable, "-c", program], env=os.environ | environ, timeout=HANG_SECONDS)
    assert shown.decode() == token * 300 + "\n"
