"""The mock provider of a service without durable jobs.

The package `service` is the example that the manual recommended before durable jobs. Users have copied it, so it must
keep working unchanged: tests/ops/test_gather_service.py checks that. It is also the workload of the service benchmark.

This folder has no `__init__.py`, which would become part of the names of the service's `once` functions.
"""

from dataclasses import replace
from pathlib import Path

from chaos.testbed.llm_provider import Behavior, Provider
from chaos.testbed.llm_provider.replies import Json

GATHER_SERVICE = Path(__file__).parent  # holds the package `service`
_TOPICS = ("history", "causes", "measurements", "models", "disputes", "open questions")


class ResearchProvider(Provider):
    """A provider whose replies fit the service's three prompts."""

    def behavior_for(self, body: Json, behavior: Behavior) -> Behavior:
        task, _, question = body["input"].rpartition("\nQuestion: ")
        if task.startswith("List"):
            text = "\n".join(_TOPICS)
        elif task.startswith("Write"):
            text = f"A mock report on “{question}”, from {len(_TOPICS)} sources."
        else:
            text = f"Notes on “{task.partition(': ')[2]}”"
        return replace(behavior, text=text, output_tokens=400)
