"""A key's last use is recorded once an hour, however many requests it makes."""

from __future__ import annotations

from runstate_api.auth.key_last_used import report_used_keys
from runstate_statemachine.tenancy.key_last_used import HOUR_MS
from tests.api.support.server import Api, served


@served
async def test_last_use_is_recorded_once_an_hour(api: Api) -> None:
    unused = await api.make_key()

    async def last_uses() -> set[str | None]:
        listed = (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"]
        return {key["lastUsedAt"] for key in listed}

    async def tell() -> int:
        """Report the used keys and return the number of log entries written."""
        before = len(api.replica.entries)
        await report_used_keys(api.server._rate_limiter, api.replica)
        return len(api.replica.entries) - before

    assert await last_uses() == {None}
    for _ in range(3):
        await api.call("GET", "/scopes")
        await api.call("GET", "/scopes", key="a stranger's")
    assert await tell() == 1
    (first,) = await last_uses() - {None}
    assert await tell() == 0
    await api.call("GET", "/scopes")
    assert await tell() == 0
    api.replica.clocks.advance(HOUR_MS)
    assert await tell() == 0  # not used since
    await api.call("GET", "/scopes")
    assert await tell() == 1
    assert first not in await last_uses()
    assert (await api.call("GET", "/scopes", key=unused)).status == 200
