"""Logging of internal errors in the state machine."""

import logging

import pytest

from runstate_cluster.node import Replica
from runstate_cluster.runtime.log_throttle import WINDOW_S, InternalErrorLog
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate


def test_logs_each_error_location_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    defects = InternalErrorLog(logging.getLogger("cluster"), clock=lambda: now)

    def fail(value: object) -> None:
        try:
            if value:
                raise LookupError("here")
            raise LookupError("there")
        except LookupError as error:
            defects.report(error)

    for value in (True, True, False, True, False):
        fail(value)
    assert [record.exc_text is not None or record.exc_info is not None for record in caplog.records] == [True, True]
    assert "LookupError: here" in caplog.text
    assert "LookupError: there" in caplog.text
    now = WINDOW_S
    fail(True)
    assert len(caplog.records) == 3


def test_node_logs_state_machine_errors(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        replica: Replica = leader.running
        replica.machine.on_internal_error(LookupError("of the machine"))
        assert "LookupError: of the machine" in caplog.text

    simulate(scenario)
