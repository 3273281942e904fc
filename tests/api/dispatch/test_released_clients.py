"""Declarations of runstate-sdk 0.3 accept earlier settings. Those of other clients stay strict."""

import pytest

from tests.api.support.server import Api, served


@pytest.mark.parametrize(("agent", "status"), [("runstate-sdk-python/0.3.0", 200), ("runstate-cluster-sdk/0.1.0", 409)])
@served
async def test_an_earlier_value_is_accepted_only_from_a_client_without_ensure(
    api: Api, agent: str, status: int
) -> None:
    pool = await api.call("PUT", "/permits/by-name/browser", {"units": 5})
    await api.call("PATCH", f"/permits/{pool['id']}", {"units": 10})
    headers = {"User-Agent": agent}
    assert (await api.call("PUT", "/permits/by-name/browser", {"units": 5}, headers=headers)).status == status
    assert (await api.call("PUT", "/permits/by-name/browser", {"units": 7}, headers=headers)).status == 409
