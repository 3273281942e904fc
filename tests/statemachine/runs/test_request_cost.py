"""The work of a request does not depend on how many runs its service retains."""

from tests.statemachine.support.driver import Driver
from tests.statemachine.support.work import executed_lines

WORKER = {"holder": "ann", "holder_session": "s"}


def lines_of_one_request(retained):
    """Return the lines of Python that a request executes, from the creation of its run to the teardown."""
    driver = Driver(reload_every=10**9, checked=False)
    service = driver.do("runs.join", name="service")["id"]
    budget = driver.do("budgets.create", name="usd", currency="USD", scale=2, limit_minor="10000")["id"]
    queue = driver.do("mailboxes.create", name="jobs")["id"]
    created = driver.apply([driver.operation("scopes.create", parent_id=service, key=str(n)) for n in range(retained)])
    driver.apply([driver.operation("scopes.complete", scope_id=run["id"]) for run in created[::2]])
    driver.settle_due()

    def request():
        run = driver.do("scopes.create", parent_id=service, key="request", tags={"customer": "acme"})["id"]
        driver.do("tasks.submit", scope_id=run, mailbox_id=queue, task_key="k", use_run=True, ttl_ms=0)
        job = driver.do("tasks.admit", scope_id=service, mailbox_id=queue, include_descendants=True, **WORKER)
        held = driver.do("once.acquire", scope_id=run, key="plan:1", **WORKER)
        driver.do("once.complete", scope_id=run, key="plan:1", token=held["token"])
        driver.do("budgets.charge", budget_id=budget, scope_id=run, holder="ann", amount="0.0004", work_key="k")
        driver.do("messages.complete", message_id=job["messageId"], token=job["token"])
        driver.do("scopes.complete", scope_id=run)
        driver.settle_due()

    return executed_lines(request)


def test_request_does_no_more_work_with_many_retained_runs():
    lines_of_one_request(2)  # fills the caches of decoders
    assert lines_of_one_request(1_000) < 1.02 * lines_of_one_request(10)
