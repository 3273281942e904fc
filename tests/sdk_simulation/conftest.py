"""Fixtures of the simulator's tests."""

import pytest

from chaos.harness import node_sdk
from tests.generator.traces import MODES
from tests.sdk_simulation.pool import Simulator


@pytest.fixture(scope="module")
def simulator():
    with Simulator() as simulator:
        yield simulator


@pytest.fixture(params=MODES)
def mode(request):
    require(request.param)
    return request.param


def require(mode):
    """Skip the test unless this kind of worker can run."""
    if mode == "typescript":
        if not node_sdk.has_node():
            pytest.skip(f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
        node_sdk.ensure_built()
