"""Rolling back deliveries whose response is never read: the cases that golden scripts cannot express."""

from __future__ import annotations

import pytest

from runstate_statemachine.idempotency.state import RESPONSES
from tests.statemachine.support.driver import Driver


@pytest.mark.parametrize("payload", ["1e999", "-1e400", '{"deep":[1e999]}', '{"token":1,"message":{"id":2}}'])
def test_withdrawal_works_with_any_payload(driver: Driver, payload: str) -> None:
    run, box = driver.do("scopes.create")["id"], driver.do("mailboxes.create", name="jobs")["id"]
    raw = f'{{"scopeId":"{run}","mailboxId":"{box}","payload":{payload}}}'.encode()
    sent = driver.do("messages.send", raw=raw)["messageId"]
    asked = {"scope_id": run, "mailbox_id": box, "holder": "ann", "holder_session": "s1"}
    driver.do("messages.receive", idempotency=("k", b"1"), **asked)
    assert driver.do("messages.withdraw", idempotency_key="k")["messageId"] == sent


def test_withdrawals_respect_the_record_limit(driver: Driver) -> None:
    space = driver.space
    driver.do("spaces.change", space_id=space, settings={"maxRecords": 30})
    for number in range(60):
        assert driver.do("messages.withdraw", idempotency_key=f"k{number}").status == 200
    assert driver.first.store.usage[space].records == 30
    assert 0 < len(driver.first.store.rows(RESPONSES)._records) < 30
