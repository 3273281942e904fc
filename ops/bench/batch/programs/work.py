"""The rows, the agent, and the command that every system's caller serves.

The agent asks the model, runs the tool that it calls, asks for a summary, and has that graded.
"""

import json
import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import redirect_stdout
from functools import partial
from typing import Any

from ops.bench.jobs.programs.protocol import serve_commands

CALLS_PER_ROW = 3
CONCURRENCY = 64
MODEL = "gpt-4o-mini"
MAX_TOKENS = 200
SUMMARIZE = "Summarize the review."
GRADE = "Grade the summary from 1 to 5."
PRODUCT = "a charger for 19 EUR, with 30 days of returns"
_PARAMETERS = {"type": "object", "properties": {"sku": {"type": "string"}}, "required": ["sku"]}
TOOLS = [{"type": "function", "function": {"name": "look_up", "parameters": _PARAMETERS}}]
_REVIEW = "The charger stopped working after two weeks, and nobody answers. " * 20

Json = dict[str, Any]
Chat = Callable[..., Awaitable[Json]]
Run = Callable[[str, list[str]], Iterable[tuple[int, str]]]  # gets a name and rows, and returns indexes and results


def prompt(system: str, text: str) -> list[Json]:
    return [{"role": "system", "content": system}, {"role": "user", "content": text}]


async def look_up(sku: str) -> str:
    return f"{sku}: {PRODUCT}"


def connect() -> Chat:
    """Return the function that calls the model."""
    import openai  # Curator has its own client

    client: Any = openai.AsyncOpenAI()

    async def chat(messages: list[Json], **fields: Any) -> Json:
        reply = await client.chat.completions.create(model=MODEL, messages=messages, max_tokens=MAX_TOKENS, **fields)
        return dict(reply.choices[0].message.to_dict())

    return chat


async def grade(review: str, chat: Chat, tool: Callable[..., Awaitable[str]]) -> str:
    messages = prompt(SUMMARIZE, review)
    reply = await chat(messages, tools=TOOLS)
    call = reply["tool_calls"][0]
    product = await tool(**json.loads(call["function"]["arguments"]))
    messages += [reply, {"role": "tool", "tool_call_id": call["id"], "content": product}]
    summary = await chat(messages, tools=TOOLS)
    return str((await chat(prompt(GRADE, summary["content"])))["content"])


def serve_batches(**runs: Run) -> None:
    """Serve each as a command that takes a name and a number of rows. It fails unless each gets its own result once."""

    def check(run: Run, name: str, count: int) -> None:
        tags = [f"ROW-{name}-{index}" for index in range(count)]
        reviews = [f"{tag} {_REVIEW[: 100 + index * 617 % 1000]}" for index, tag in enumerate(tags)]
        with redirect_stdout(sys.stderr):
            results = sorted(run(name, reviews))
        if [(index, str(result).split()[0]) for index, result in results] != list(enumerate(tags)):
            raise RuntimeError(f"the batch {name} of {count} rows returned {results!r:.500}")

    serve_commands(**{command: partial(check, run) for command, run in runs.items()})
