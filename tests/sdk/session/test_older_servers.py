"""Stretched leases rely on a rule that every released server must have."""

from datetime import timedelta

import pytest

from chaos.harness.builds import ROOT, cli_module
from chaos.harness.cluster import Cluster
from runstate import Runstate
from runstate._operations import once
from runstate._runtime.loop import run_sync
from runstate._runtime.timestamps import from_rfc3339
from runstate._session import lease_renewer
from tests.earlier_build import RELEASED_LEVELS, baseline_tree
from tests.sdk.support.settings import options

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("level", [*RELEASED_LEVELS, None], ids=lambda level: f"level {level or 'current'}")
def test_renewal_without_a_duration_keeps_the_last_one(tmp_path, monkeypatch, level):
    tree = ROOT if level is None else baseline_tree(level)
    monkeypatch.setattr(lease_renewer, "SLOW_SECONDS", -1)  # every renewal is slow
    with Cluster(tmp_path, 1) as cluster:
        cluster.nodes[0].tree = tree
        cluster.nodes[0].command = ("-m", cli_module(tree))
        with Runstate(**options(cluster.start().space())) as client:
            run = client.scopes.create()
            client.pools.ensure("gpu", capacity=1)
            client.mailboxes.ensure("jobs")
            run.mailbox("jobs").send(1)
            space = client._space.pin()
            leases = [
                run.claim("k").acquire()._lease,
                run.pool("gpu").acquire()._lease,
                run.mailbox("jobs").receive()._lease,
                run_sync(once.acquire(space, {"scopeId": run.id, "key": "k"}, "once", None)).lease,
            ]
            for lease in leases:
                granted_until = from_rfc3339(lease.expires_at)
                for _ in range(2):
                    run_sync(space.leases.renew(lease))
                assert (lease.guaranteed_seconds, lease.seconds_to_request(stretch=True)) == (120, None)
                run_sync(space.leases.renew(lease))
                assert from_rfc3339(lease.expires_at) - granted_until >= timedelta(seconds=89)
