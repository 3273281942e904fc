"""Move a space between two clusters with the commands of the manual, and check the effects that it lists."""

import json
from pathlib import Path

import pytest

from chaos.harness.cluster import OPERATOR_KEY, Cluster
from ops.docgen import pages
from runstate import AuthenticationError, AuthError, LeaseLostError, Runstate
from tests.integration.support.doc_examples import blocks, reader, run
from tests.sdk.support.settings import options

PAGE = pages.DOCS / "reference/moving-a-space.md"


def research(client: Runstate, executed: list[str], company: str) -> str:
    @client.once(name="research")
    @client.limit("search", max=1, per="day", timeout=0)
    @client.budget("usd", reserve=2, cost=lambda _: 1, limit=10)
    def call(company: str) -> str:
        executed.append(company)
        return f"report on {company}"

    return call(company)


def test_finished_work_moves_and_leases_do_not(tmp_path: Path) -> None:
    with Cluster(tmp_path / "old", 1) as old, Cluster(tmp_path / "new", 1) as new:
        space, executed = old.start().space("research"), list[str]()
        new.start()
        with Runstate(**options(space)) as before:
            research(before, executed, "acme")
            before.mailboxes.ensure("jobs")
            work = before.scopes.join("work")
            work.mailbox("jobs").submit("in progress", key="job")
            assert work.mailbox("jobs").admit(lease_seconds=3600)
            work.claim("report").acquire().release()
            lease = work.claim("report").acquire(lease_seconds=3600)
            assert lease.generation == 2

            for name in ("old.key", "new.key"):
                (tmp_path / name).write_text(OPERATOR_KEY)
            variables = {"OLD_ENDPOINTS": old.urls[0], "NEW_ENDPOINTS": new.urls[0], "SPACE_ID": space.id}
            run(blocks(PAGE), reader(variables, "default"), tmp_path)

            with pytest.raises(LeaseLostError, match="suspended"):
                lease.renew()
            with pytest.raises(AuthError) as rejected:
                research(before, executed, "too late")
            assert rejected.value.code == "SPACE_SUSPENDED"

        key = json.loads((tmp_path / "key.json").read_text())
        moved = {"endpoints": new.urls, "space_id": key["spaceId"]}
        with Runstate(**moved, api_key=space.key) as stale, pytest.raises(AuthenticationError):
            stale.run_id()
        with Runstate(**moved, api_key=key["key"]) as after:
            assert research(after, executed, "acme") == "report on acme"
            research(after, executed, "globex")  # the day's only unit is available again
            assert executed == ["acme", "globex"]
            (budget,) = new.nodes[0].call("GET", f"/v1/spaces/{key['spaceId']}/budgets", key=key["key"]).body["budgets"]
            assert budget["spent"] == "2.00"
            work = after.scopes.join("work")
            assert work.mailbox("jobs").receive().data == "in progress"
            with work.claim("report") as lease:
                assert lease.generation == 1
