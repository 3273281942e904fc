"""Stretched leases rely on the server's rule for a renewal without a duration."""

from datetime import datetime, timedelta

from runstate import Runstate
from runstate._core.runtime.loop import run_sync
from runstate._core.session import lease_renewer
from runstate.limits.once import held_keys
from tests.sdk.support.settings import options


def test_renewal_without_a_duration_keeps_the_last_one(shared_space, monkeypatch):
    monkeypatch.setattr(lease_renewer, "SLOW_SECONDS", -1)  # every renewal is slow
    with Runstate(**options(shared_space)) as client:
        run = client.scopes.create()
        client.pools.ensure("gpu", capacity=1)
        client.mailboxes.ensure("jobs")
        run.mailbox("jobs").send(1)
        space = client._space.pin()
        leases = [
            run.claim("k").acquire()._lease,
            run.pool("gpu").acquire()._lease,
            run.mailbox("jobs").receive()._lease,
            run_sync(held_keys.acquire(space, {"scopeId": run.id, "key": "k"}, "once", None)).lease,
        ]
        for lease in leases:
            granted_until = datetime.fromisoformat(lease.expires_at)
            for _ in range(2):
                run_sync(space.leases.renew(lease))
            assert (lease.guaranteed_seconds, lease.seconds_to_request(stretch=True)) == (120, None)
            run_sync(space.leases.renew(lease))
            assert datetime.fromisoformat(lease.expires_at) - granted_until >= timedelta(seconds=89)
