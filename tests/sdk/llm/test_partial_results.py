"""A handler may catch the error of a spent budget, and return what it has."""

import httpx2

from chaos.harness.waiting import HANG_SECONDS
from runstate import BudgetExceededError, Runstate
from runstate.llm import Meter
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

REQUEST = {"model": "gpt-4o", "max_tokens": 50, "messages": [{"role": "user", "content": "Research tides"}]}
REPLY = {
    "choices": [{"message": {"role": "assistant", "content": "a finding"}, "finish_reason": "stop"}],
    "usage": {"prompt_tokens": 9, "completion_tokens": 200_000},  # $2
}


def test_job_that_catches_its_cap_succeeds_with_a_partial_result(shared_space):
    def research(_):
        findings = []
        try:
            for _ in range(2):
                reply = http.post("http://provider.test/v1/chat/completions", json=REQUEST)
                findings.append(reply.json()["choices"][0]["message"]["content"])
        except BudgetExceededError:
            return {"partial": findings}
        return {"complete": findings}

    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))
    with Runstate(**options(shared_space, run="research")) as client:
        meter = Meter("llm", budgets={"request": {"limit": "1", "per": "run"}}, provider="openai", runstate=client)
        job = client.queue("research", research, lease="10m").send("tides")
        with meter.client(transport=provider) as http, serving(client):
            assert job.result(HANG_SECONDS) == {"partial": ["a finding"]}
