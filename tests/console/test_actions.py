"""Console actions require confirmation, are sent once, and take effect on the server."""

from playwright.sync_api import Browser, Locator, Request, expect

from chaos.harness.cluster import Cluster, Space
from tests.console.screen import Screen, screen
from tests.console.swarm import CAUSE, Swarm


def test_a_run_is_cancelled_after_its_name_was_typed(console: Screen, swarm: Swarm) -> None:
    swarm.runs["doomed"] = run = swarm.do("PUT", "/runs/doomed", {})["id"]
    swarm.submit("pages", "verify", "doomed")
    console.open("runs", run)
    console.button("Cancel run…").click()
    expect(console.dialog).to_contain_text("This cancels 1 pending job")
    expect(console.button("Keep running")).to_be_focused()
    expect(console.dialog_button("Cancel run")).to_be_disabled()
    console.dialog.get_by_role("textbox").fill("doomed")
    console.dialog_button("Cancel run").click()
    console.expect_toast("Run doomed cancelled.")
    expect(console.heading).to_contain_text("cancelled")
    assert swarm.do("GET", f"/scopes/{run}")["effective"] == "CANCELLED"


def test_task_is_cancelled_only_after_confirmation(console: Screen, swarm: Swarm) -> None:
    task = swarm.submit("not wanted", "editor-inbox", "nightly-eval")
    console.open("tasks", task)
    console.button("Cancel job…").click()
    console.button("Keep job").click()
    expect(console.button("Cancel job…")).to_be_focused()
    assert swarm.do("GET", f"/tasks/{task}")["state"] == "PENDING"
    console.button("Cancel job…").click()
    console.dialog_button("Cancel job").click()
    console.expect_toast("Job not wanted cancelled.")
    assert swarm.do("GET", f"/tasks/{task}")["state"] == "CANCELLED"


def dead(swarm: Swarm, queue: str, *keys: str) -> str:
    """Create a queue with one dead letter per key, all with the same failure reason."""
    mailbox: str = swarm.do("POST", "/mailboxes", {"name": queue, "maxAttempts": 1})["id"]
    scope = {"scopeId": swarm.runs["nightly-eval"]}
    for key in keys:
        swarm.do("POST", f"/mailboxes/{mailbox}/messages", scope | {"workKey": key})
        given = swarm.do("POST", f"/mailboxes/{mailbox}/recv", scope | {"holder": "w", "holderSession": "w"})
        nack = {"token": given["token"], "retry": False, "error": CAUSE}
        swarm.do("POST", f"/messages/{given['message']['id']}/nack", nack)
    return mailbox


def counts(swarm: Swarm, mailbox: str) -> tuple[int, int]:
    found = swarm.do("GET", f"/mailboxes/{mailbox}")
    return found["ready"], found["dead"]


def test_dead_messages_are_requeued_and_discarded_by_their_cause(console: Screen, swarm: Swarm) -> None:
    again, gone = dead(swarm, "again", "a", "b"), dead(swarm, "gone", "a", "b", "c")
    console.open("queues", again)
    console.button("Requeue 2…").click()
    expect(console.dialog).to_contain_text(CAUSE)
    console.dialog_button("Requeue 2").click()
    console.expect_toast("2 messages requeued.")
    assert counts(swarm, again) == (2, 0)
    console.open("queues", gone)
    console.button("Discard 3…").click()
    expect(console.dialog).to_contain_text("This cannot be undone.")
    console.dialog_button("Discard 3").click()
    console.expect_toast("3 messages discarded.")
    expect(console.main).to_contain_text("No dead letters. A message is dead-lettered when its last attempt fails")
    assert counts(swarm, gone) == (0, 0)


def test_force_release_does_not_revoke_the_next_holder(console: Screen, swarm: Swarm) -> None:
    first = swarm.claim("file:report", "writer-1", "report")
    console.open("claims", swarm.runs["report"], "file:report")
    console.button("Force release…").click()
    console.dialog.get_by_role("textbox").fill("file:report")
    # Another worker acquires the claim while the dialog is open.
    swarm.do("POST", "/claims/file%3Areport/release", {"token": first["token"]})
    second = swarm.claim("file:report", "writer-2", "report")
    console.accepted.append("status of 409")
    console.dialog_button("Force release").click()
    expect(console.dialog.get_by_role("alert")).to_contain_text("CONFLICT")
    assert swarm.do("POST", "/claims/file%3Areport/verify", {"token": second["token"]})["valid"]
    console.button("Cancel").click()

    expect(console.main).to_contain_text("Fencing generation 2")
    console.button("Force release…").click()
    expect(console.dialog).to_contain_text("Force release claim file:report held by writer-2?")
    console.dialog.get_by_role("textbox").fill("file:report")
    console.dialog_button("Force release").click()
    console.expect_toast("Claim file:report revoked from writer-2.")
    expect(console.main).to_contain_text("writer-2 revoked")
    assert not swarm.do("POST", "/claims/file%3Areport/verify", {"token": second["token"]})["valid"]


def test_a_budget_is_raised_once_and_never_below_what_is_committed(console: Screen, swarm: Swarm) -> None:
    body = {"name": "fares", "currency": "EUR", "scale": 2, "limitMinor": "10000"}
    budget = swarm.do("POST", "/budgets", body)["id"]
    reserve = {"scopeId": swarm.runs["report"], "holder": "scout-1", "amountMinor": "9500"}
    swarm.do("POST", f"/budgets/{budget}/reserve", reserve)
    sent: list[Request] = []
    console.page.on("request", lambda request: sent.append(request) if request.method == "PATCH" else None)
    console.open("capacity")
    console.main.locator(f"[data-key={budget}]").get_by_role("button", name="Change limit…").click()
    field = console.dialog.get_by_label("New limit in EUR")
    expect(field).to_have_value("100.00")
    for text, problem in (
        ("90", "at least the 95.00 EUR"),
        ("1.234", "at most 2 decimal"),
        ("much", "Enter an amount"),
        ("250,50", "Enter an amount"),
    ):
        field.fill(text)
        console.dialog_button("Change limit").click()
        expect(console.dialog.get_by_role("alert")).to_contain_text(problem)
    field.fill("250.5")
    console.dialog.get_by_label("Warning level").fill("200")
    console.dialog.get_by_label("Reset spending").select_option("MONTH")
    console.dialog_button("Change limit").dblclick()
    console.expect_toast("Limit of fares changed to 250.50 EUR per month.")
    expect(console.main.locator(f"[data-key={budget}]")).to_contain_text("Warning level200.00 EUR")
    assert swarm.do("GET", f"/budgets/{budget}")["limitMinor"] == "25050"
    assert len(sent) == 1
    assert sent[0].headers["idempotency-key"]


def expand(console: Screen, resource_id: str) -> Locator:
    """Open a resource on the capacity page."""
    console.open("capacity")
    resource = console.main.locator(f"[data-key={resource_id}]")
    resource.locator("summary").click()
    return resource


def test_a_quota_is_changed_and_deleted(console: Screen, swarm: Swarm) -> None:
    quota = swarm.do("POST", "/allowances", {"name": "crawl-rate", "unitsLimit": 60, "windowSeconds": 60})["id"]
    row = expand(console, quota)
    row.get_by_role("button", name="Change limit…").click()
    for text in ("0", "1.5", "1,20", ""):
        console.dialog.get_by_label("Units per window").fill(text)
        console.page.keyboard.press("Enter")
        expect(console.dialog.get_by_role("alert")).to_contain_text("enter a whole number of at least 1")
    console.dialog.get_by_label("Units per window").fill("7,200")
    console.dialog.get_by_label("Window in seconds").fill("3600")
    console.page.keyboard.press("Enter")
    console.expect_toast("Limit of crawl-rate changed to 7\u202f200 per hour.")
    changed = swarm.do("GET", f"/allowances/{quota}")
    assert (changed["unitsLimit"], changed["windowSeconds"]) == (7200, 3600)
    row.get_by_role("button", name="Delete…").click()
    console.dialog.get_by_role("textbox").fill("crawl-rate")
    console.button("Delete quota").click()
    expect(row).to_have_count(0)


def test_a_pool_is_resized_and_deleted_only_when_unused(console: Screen, swarm: Swarm) -> None:
    pool = swarm.do("POST", "/permits", {"name": "tabs", "units": 2})["id"]
    who = {"scopeId": swarm.runs["report"], "holder": "w", "holderSession": "w", "leaseSeconds": 3600}
    grant = swarm.do("POST", f"/permits/{pool}/acquire", who)
    row = expand(console, pool)
    row.get_by_role("button", name="Change limit…").click()
    console.dialog.get_by_label("Units").fill("8")
    console.page.keyboard.press("Enter")
    expect(row).to_contain_text("1 of 8 in use")
    expect(row).to_contain_text("Cannot be deleted: it has 1 held slot")
    expect(row.get_by_role("button", name="Delete…")).to_have_count(0)
    swarm.do("POST", f"/grants/{grant['grantId']}/release", {"token": grant["token"]})
    row.get_by_role("button", name="Delete…").click()
    console.dialog.get_by_role("textbox").fill("tabs")
    console.button("Delete pool").click()
    console.expect_toast("Deleted pool tabs.")
    assert pool not in [one["id"] for one in swarm.do("GET", "/permits")["permits"]]


def test_a_queue_is_paused_and_resumed(console: Screen, swarm: Swarm) -> None:
    mailbox = swarm.do("POST", "/mailboxes", {"name": "thumbnails"})["id"]
    console.open("queues")
    row = console.main.locator(f"[data-key={mailbox}]")
    row.get_by_role("button", name="Pause…").click()
    console.button("Pause queue").click()
    expect(row).to_contain_text("queue paused")
    assert swarm.do("GET", f"/ops/queues/{mailbox}")["paused"]
    row.get_by_role("link").click()
    expect(console.heading).to_have_text("thumbnails paused")
    console.button("Resume…").click()
    console.button("Resume queue").click()
    expect(console.heading).to_have_text("thumbnails")
    assert not swarm.do("GET", f"/ops/queues/{mailbox}")["paused"]


def test_read_only_key_disables_actions_and_names_the_permission(
    browser: Browser, cluster: Cluster, space: Space, swarm: Swarm
) -> None:
    path = f"/spaces/{space.id}/keys"
    key = cluster.nodes[0].operator_call("POST", path, {"name": "looker", "permissions": ["read"]}).body["key"]
    with screen(browser, cluster.nodes[0].url) as console:
        console.sign_in(key)
        console.open("tasks", swarm.tasks["verify:globex-revenue"])
        expect(console.button("Cancel job…")).to_be_disabled()
        expect(console.button("Cancel job…")).to_have_attribute("title", "Requires an API key with the work permission")
        console.open("queues", swarm.queues["verify"])
        expect(console.button("Pause…")).to_be_disabled()
        expand(console, swarm.do("POST", "/permits", {"name": "looked-at", "units": 1})["id"])
        expect(console.button("Delete…").first).to_be_disabled()
        expect(console.button("Change limit…").first).to_be_disabled()
        swarm.queues["looked-at"] = swarm.do("POST", "/mailboxes", {"name": "looked-at"})["id"]
        swarm.fail("acme", "looked-at", "nightly-eval", CAUSE)
        console.open("")
        expect(console.button("Retry…").first).to_be_disabled()
        expect(console.button("Retry all…")).to_be_disabled()
