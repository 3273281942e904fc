"""The Python SDK through nginx."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from chaos.harness.cluster import Space
from chaos.harness.ports import free_addresses
from chaos.harness.waiting import eventually
from runstate import Runstate, UnavailableError, ValidationError
from tests.nginx.conftest import NAMES, SKEW_SECONDS, Front
from tests.nginx.server import serving
from tests.sdk.support.settings import options


def use_every_name(client: Runstate, space: Space) -> None:
    """Check on a node that each name has its own record, and that each claim is renewed and released."""
    node = space.cluster.nodes[0]
    runs = [client.scopes.join(name) for name in NAMES]
    assert [space.do(node, "GET", f"/scopes/{run.id}")["name"] for run in runs] == NAMES
    assert [client.pools.ensure(name, capacity=1)["name"] for name in NAMES] == NAMES
    leases = [runs[0].claim(name).acquire() for name in NAMES]
    for count, lease in enumerate(leases):
        held = space.do(node, "GET", f"/claims?scopeId={runs[0].id}")["claims"]
        assert {claim["key"] for claim in held} == set(NAMES[count:])
        lease.renew()
        lease.release()
    assert not space.do(node, "GET", f"/claims?scopeId={runs[0].id}")["claims"]


def test_every_name_addresses_its_own_record(front: Front, space: Space) -> None:
    with front.client(space) as client:
        use_every_name(client, space)


def test_an_invalid_name_or_id_does_not_reach_another_record(fronts: dict[str, Front], space: Space) -> None:
    with fronts["prefix"].client(space) as client:
        run = client.scopes.create()
        for name in (".", ".."):
            with pytest.raises(ValidationError, match="name"):
                client.scopes.join(name)
        other = client.scope(f"x/../{run.id}")
        with pytest.raises(ValidationError, match="invalid ID"):
            other.status()
        with pytest.raises(ValidationError, match="scopeId"):
            other.cancel()
        assert run.status()["effective"] == "ACTIVE"


def test_deadlines_follow_the_cluster_and_not_the_proxy(front: Front, space: Space) -> None:
    with front.client(space) as client:
        earliest = datetime.now(UTC) + timedelta(seconds=SKEW_SECONDS, minutes=29)
        deadline = client.run("nightly", deadline="30m").status().run.deadline
    assert deadline is not None
    assert deadline > earliest


def test_the_leader_hint_does_not_bypass_the_proxy(space: Space) -> None:
    with (
        serving(f"location / {{ proxy_pass {space.cluster.followers()[0].url}; }}") as nginx,
        Runstate(**options(space, [nginx.url])) as client,
    ):
        for _ in range(5):
            client.scopes.create()
        eventually(lambda: nginx.count(201) >= 5, within_seconds=30, what="five requests in the access log")


def test_a_waiter_outlasts_the_read_timeout(space: Space) -> None:
    with (
        serving(f"location / {{ proxy_pass {space.cluster.urls[0]}; proxy_read_timeout 2s; }}") as nginx,
        ThreadPoolExecutor() as threads,
        Runstate(**options(space)) as owner,
        Runstate(**options(space, [nginx.url])) as waiter,
    ):
        run = owner.scopes.create()
        with run.claim("src/main.py"):
            waiting = threads.submit(waiter.scope(run.id).claim("src/main.py").acquire, wait=True, timeout_ms=120_000)
            eventually(lambda: nginx.count(504), within_seconds=60, what="a gateway timeout")
        assert waiting.result().generation > 1


def test_error_pages_become_errors_that_name_the_cause(space: Space) -> None:
    locations = f"""
        location = /down/v1/whoami {{ proxy_pass {space.cluster.urls[0]}/v1/whoami; }}  # precedes the first write
        location /down/ {{ proxy_pass http://{free_addresses(1)[0]}/; }}
        location /small/ {{ proxy_pass {space.cluster.urls[0]}/; client_max_body_size 1k; }}
        location /moved/ {{ return 301 /small/; }}
    """
    with serving(locations) as nginx:
        for prefix, kind, message in (
            ("down", UnavailableError, "may have been applied.*502 from a proxy"),
            ("small", ValidationError, "413: a proxy rejected the body as too large"),
            ("moved", UnavailableError, "301: redirected to .*/small/; set the endpoint"),
        ):
            with (
                Runstate(**options(space, [f"{nginx.url}/{prefix}"], retries=1)) as client,
                pytest.raises(kind, match=message),
            ):
                client.scope("scp_1").claim("🐌" * 512).acquire()


def test_documented_config_hides_a_leader_failure(fronts: dict[str, Front], space: Space) -> None:
    with fronts["documented"].client(space) as client:
        run = client.scopes.create()
        lease = run.claim("src/main.py").acquire()
        space.cluster.leader().program.kill()
        try:
            for _ in space.cluster.nodes:
                lease.renew()
            lease.release()
            assert run.claim("src/main.py").acquire().generation > 1
        finally:
            space.cluster.heal()
