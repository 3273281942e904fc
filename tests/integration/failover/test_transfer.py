"""Leadership transfers under load delay requests, but lose no write and cause no error."""

from itertools import cycle
from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Space
from chaos.harness.load.processes import Load

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TRANSFERS = 3


def test_transfer_under_load_takes_one_election_and_fails_no_request(
    cluster: Cluster, space: Space, tmp_path: Path
) -> None:
    with Load(space, tmp_path / "load") as load:
        asked = cycle(cluster.nodes)
        terms = [cluster.leader().readiness()["term"]]
        for number in range(TRANSFERS):
            load.wait_for_more(60)
            target = cluster.followers()[number % 2]
            named = {"nodeId": target.id} if number % 3 else {}
            led = next(asked).operator_call("POST", "/cluster/transfer", named)
            assert led.status == 200, led
            assert led.body["leader"] == target.id or not named
            leader = cluster.leader()
            assert led.body["leader"] == leader.id
            terms.append(leader.readiness()["term"])
        assert terms == list(range(terms[0], terms[0] + TRANSFERS + 1))
        load.wait_for_more(60)
        requests = load.finish()
    assert not [one for one in requests if one.faults or one.status in (0, 503)]
    check_final_state(cluster, space, load.scope_id, requests)
