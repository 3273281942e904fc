"""mini-swe-agent as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install mini-swe-agent

The worker that resumes the job needs the same workspace.
"""

import platform
from typing import Any

import litellm.cost_calculator  # noqa: F401 (the agent uses it, and LiteLLM does not load it)
from minisweagent.agents.default import DefaultAgent
from minisweagent.config import get_config_from_spec
from minisweagent.environments.local import LocalEnvironment
from minisweagent.models.litellm_model import LitellmModel

import runstate

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
model = LitellmModel(model_name="openai/gpt-4o-mini", model_kwargs={"num_retries": 3})
model.abort_exceptions = [BaseException]  # the agent's own retry loop would also retry a refusal for minutes


class Shell(LocalEnvironment):  # type: ignore[misc]
    @runstate.step(name="bash")
    def execute(self, action: dict[str, Any]) -> dict[str, Any]:
        return super().execute(action)

    # The prompt contains the kernel's version, which can differ on the next worker.
    @runstate.step
    def get_template_vars(self) -> dict[str, Any]:
        return platform.uname()._asdict()


def run_agent(task: str) -> str:
    # An agent holds its conversation, so jobs share only the model.
    return DefaultAgent(model, Shell(), **get_config_from_spec("mini")["agent"]).run(task)["submission"]


solve = runstate.agent("tickets", run_agent)
