"""The command protocol of the process that `runstate.testing` starts."""

import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from chaos.harness.http import NO_RESPONSE, call
from chaos.harness.waiting import HANG_SECONDS


class Host:
    """The server process."""

    def __init__(self) -> None:
        self.number = 0
        command = [sys.executable, "-I", "-m", "runstate_api.testing.server"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def do(self, what: str, **arguments: Any) -> Any:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.number += 1
        print(json.dumps({"number": self.number, "do": what, **arguments}), file=self.process.stdin, flush=True)
        answer = json.loads(self.process.stdout.readline())
        assert answer.pop("number") == self.number
        return answer


@pytest.fixture
def host() -> Iterator[Host]:
    made = Host()
    try:
        yield made
    finally:
        made.process.communicate(timeout=HANG_SECONDS)
    assert made.process.returncode == 0


def test_each_server_has_a_state_and_a_time_of_its_own(host: Host) -> None:
    first, second = host.do("open"), host.do("open")

    def timer(server: Any, method: str, path: str, body: Any = None) -> Any:
        return call(server["url"], method, f"/v1/spaces/{server['space_id']}{path}", body, key=server["api_key"]).body

    made = {}
    for server in (first, second):
        run = timer(server, "PUT", "/runs/r", {})["id"]
        made[server["server"]] = timer(server, "POST", "/timers", {"scopeId": run, "afterSeconds": 3600})["id"]
    assert host.do("advance", server=first["server"], seconds=3600) == {}
    assert timer(first, "GET", f"/timers/{made[first['server']]}")["state"] == "FIRED"
    assert timer(second, "GET", f"/timers/{made[second['server']]}")["state"] == "ARMED"
    assert host.do("close", server=first["server"]) == {}
    with pytest.raises(NO_RESPONSE):
        call(first["url"], "GET", "/readyz")
    assert call(second["url"], "GET", "/readyz").status == 200
