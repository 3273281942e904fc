"""Mock providers that play the lead and the sub-agents of the example service, and answer the manual's agents."""

from dataclasses import replace

from chaos.testbed.llm_provider import Behavior, Provider
from chaos.testbed.llm_provider.replies import Json

TOPICS = ("history", "causes", "measurements", "disputes")
TIDE_NOTES = {
    "The Moon's gravity": "The Moon pulls harder on the near side of the Earth than on the far side. "
    "That difference stretches the oceans into two bulges.",
    "The Sun's role": "The Sun's tidal force is a little under half of the Moon's. "
    "When the two line up, they make the strong spring tides.",
    "Coastlines and basins": "The shape of a basin can amplify a tide many times. "
    "In the Bay of Fundy, the range reaches about 16 metres.",
}
TIDE_REPORT = (
    "Tides come from the difference in the Moon's pull across the Earth, which raises two bulges of water. "
    "The Earth turns beneath them, so most coasts see two high tides a day.\n\n"
    "The Sun strengthens or weakens this rhythm every two weeks, and a coast's shape decides how far the water rises."
)


def prompt_of(body: Json) -> str:
    """Return the last user message of a request."""
    if isinstance(body["input"], str):
        return body["input"]
    return str([item for item in body["input"] if item.get("role") == "user"][-1]["content"])


class AgentProvider(Provider):
    """For each message, the lead calls its tool once and then writes a report. A sub-agent takes notes."""

    def behavior_for(self, body: Json, behavior: Behavior) -> Behavior:
        prompt = prompt_of(body)
        text = f"A mock report on “{prompt}”." if body.get("tools") else f"Notes on: {prompt}"
        topics = [f"{topic} for “{prompt}”" for topic in TOPICS]
        return replace(behavior, text=text, tool_arguments={"topics": topics}, output_tokens=400)


class DemoProvider(AgentProvider):
    """Also knows a real answer to a question about tides, and writes slowly enough for a person to watch."""

    def behavior_for(self, body: Json, behavior: Behavior) -> Behavior:
        prompt = prompt_of(body)
        behavior = replace(super().behavior_for(body, behavior), tokens_per_chunk=1, chunk_delay_seconds=0.12)
        if prompt in TIDE_NOTES:
            return replace(behavior, text=TIDE_NOTES[prompt])
        if body.get("tools") and "tides" in prompt.lower():
            return replace(behavior, text=TIDE_REPORT, tool_arguments={"topics": [*TIDE_NOTES]})
        return behavior
