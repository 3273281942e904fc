"""One seed of generated programs for each kind of worker."""

import pytest

from chaos.harness import node_sdk
from chaos.harness.waiting import HANG_SECONDS
from tests.generator.trial import run_trial

pytestmark = pytest.mark.slow


# The programs of one agent of each of these seeds have every kind of node. Only a sweep has every shape of tree.
@pytest.mark.parametrize(("mode", "seed"), [("async", 0), ("threads", 3), ("typescript", 1)])
@pytest.mark.timeout(10 * HANG_SECONDS)  # a trial has many waits, and reports a hang in any of them itself
def test_interrupted_programs_match_the_oracle(mode, seed):
    if mode == "typescript" and not node_sdk.has_node():
        pytest.skip(f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
    report = run_trial(mode, seed).report
    if report:
        pytest.fail(report, pytrace=False)
