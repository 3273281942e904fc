"""The storage of a space in `runstate usage` and `runstate top`."""

import asyncio
import json
from pathlib import Path

from tests.api.support import cli
from tests.api.support.server import Api, served


@served
async def test_a_full_space_shows_its_largest_consumer_with_a_remedy(api: Api, tmp_path: Path) -> None:
    async def output(*arguments: str) -> str:
        environ = {"RUNSTATE_ENDPOINTS": api.url, "RUNSTATE_API_KEY": api.key}
        return (await asyncio.to_thread(cli.run, tmp_path, *arguments, environ=environ)).out

    run, queue = await api.run("service"), (await api.call("POST", "/mailboxes", {"name": "steps"}))["id"]
    for key in "abc":
        task = await api.call("POST", "/tasks", {"scopeId": run, "mailboxId": queue, "taskKey": key})
        await api.call("POST", f"/tasks/{task['taskId']}/cancel", {})
    records = json.loads(await output("usage", "--json"))["storage"]["records"]
    await api.operate("PATCH", f"/spaces/{api.space}", {"settings": {"maxRecords": records}})
    usage, top = await output("usage"), await output("top")
    assert usage.startswith(f"records: {records} of {records} (100%)")
    assert "retention: ended runs are kept for 7 days\n" in usage
    for shown in (usage, top):
        assert "the space is full" in shown
        assert "the finished jobs of queue 'steps'" in shown
        assert f"`runstate purge {run} --results-older-than 2d`" in shown
