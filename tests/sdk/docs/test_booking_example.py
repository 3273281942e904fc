"""Run the booking agent of `sdk/examples/failures` in each language."""

import pytest

import runstate.testing
from chaos.harness import node_sdk
from tests.integration.support.doc_examples import Block, compile_typescript, reader, run
from tests.sdk.support.pythons import SDK

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("language", "name"), [("python", "booking.py"), ("ts", "booking.ts")])
def test_the_hook_releases_the_seat_of_a_failed_booking(language, name, tmp_path):
    text = (SDK / "examples/failures" / name).read_text(encoding="utf-8")
    program = Block(language, text, printed="LH 400 failed, and 0 seats are held")
    folder = tmp_path
    if language == "ts":
        if problem := node_sdk.node_problem():
            pytest.skip(problem)
        compile_typescript({"booking": [program]}, tmp_path)
        folder = tmp_path / "booking"
    with runstate.testing.server() as server:
        run([program], reader(server.environ(), "default"), folder, warns=["the card was declined"])
