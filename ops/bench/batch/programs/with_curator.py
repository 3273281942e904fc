"""Curator has no loop for tools, so the agent is three passes over the rows. Its cache resumes each of them."""

import asyncio
import json
import os
from typing import Any

from bespokelabs import curator
from datasets import Dataset

from ops.bench.batch.programs import work

_LIMITS = {
    "max_concurrent_requests": work.CONCURRENCY,
    "max_requests_per_minute": 1_000_000,
    "max_tokens_per_minute": 1_000_000_000,
}


class Pass(curator.LLM):  # type: ignore[misc]
    """Sends each row's messages, and adds the reply to the row. Both are JSON, because a dataset has a fixed schema."""

    return_completions_object = True

    def prompt(self, row: work.Json) -> Any:
        return json.loads(row["messages"])

    def parse(self, row: work.Json, response: work.Json) -> work.Json:
        return {"index": row["index"], "reply": json.dumps(response["choices"][0]["message"])}


def ask_all(conversations: list[list[work.Json]], **fields: Any) -> list[work.Json]:
    rows = [{"index": index, "messages": json.dumps(each)} for index, each in enumerate(conversations)]
    ask = Pass(
        model_name=work.MODEL,
        backend="openai",
        generation_params={"max_tokens": work.MAX_TOKENS, **fields},
        backend_params={"base_url": os.environ["OPENAI_BASE_URL"], **_LIMITS},
    )
    return [json.loads(reply) for reply in ask(Dataset.from_list(rows)).dataset.sort("index")["reply"]]


async def add_tool_results(conversations: list[list[work.Json]], replies: list[work.Json]) -> None:
    for messages, reply in zip(conversations, replies, strict=True):
        call = reply["tool_calls"][0]["function"]
        product = await work.look_up(**json.loads(call["arguments"]))
        messages += [{"role": "assistant", "content": call["name"]}, {"role": "user", "content": product}]


def grade(name: str, reviews: list[str]) -> list[tuple[int, str]]:
    conversations = [work.prompt(work.SUMMARIZE, review) for review in reviews]
    asyncio.run(add_tool_results(conversations, ask_all(conversations, tools=work.TOOLS)))
    grades = ask_all([work.prompt(work.GRADE, summary["content"]) for summary in ask_all(conversations)])
    return [(index, reply["content"]) for index, reply in enumerate(grades)]


if __name__ == "__main__":
    work.serve_batches(grade=grade)
