"""A move keeps the key of a purged run ended, and an accepted offer owed."""

from tests.api.cli.export.test_jobs import admit, locate, post, tasks
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served


@served
async def test_key_of_a_purged_run_stays_ended(api, move):
    run = await post(api, "/scopes", parentId=(await locate(api))["scopeId"], key="order-17")
    await post(api, f"/scopes/{run['id']}/complete")
    purge = await post(api, "/purges", scopeId=run["id"])
    api.replica.advance(10)
    assert (await api.call("GET", f"/purges/{purge['id']}"))["purged"] == 1
    await move(api)
    repeated = await post(api, "/scopes", parentId=(await locate(api))["scopeId"], key="order-17")
    assert repeated["effective"] == "COMPLETED"


@served
async def test_job_with_an_unread_offer_cannot_succeed(api, move):
    await post(api, "/tasks", await locate(api), taskKey="turn", input="Book a flight.")
    await post(api, f"/tasks/{(await tasks(api))['turn']['id']}/send", topic="more", data="A train.", offer=True)
    await move(api)
    taken = await admit(api, await locate(api))
    assert (await post(api, f"/messages/{taken['messageId']}/complete", token=taken["token"]))["state"] == "FAILED"
