"""An eval set, which resumes from its logs. It has the default logging, no scorer and no display."""

from pathlib import Path
from typing import Any

from inspect_ai import Task, eval_set
from inspect_ai.dataset import Sample
from inspect_ai.log import read_eval_log_sample_summaries
from inspect_ai.model import ChatMessageSystem, ChatMessageUser, get_model
from inspect_ai.solver import solver
from inspect_ai.tool import ToolDef

from ops.bench.batch.programs import work

_LOOK_UP = ToolDef(work.look_up, description="Return a product.", parameters={"sku": "Its number."}).as_tool()


def grader() -> Any:
    async def solve(state: Any, generate: Any) -> Any:
        state.messages.insert(0, ChatMessageSystem(content=work.SUMMARIZE))
        state.tools = [_LOOK_UP]
        state = await generate(state)
        messages = [ChatMessageSystem(content=work.GRADE), ChatMessageUser(content=state.output.completion)]
        # The log's summaries include the metadata, and are much cheaper to read than whole samples.
        state.metadata["grade"] = (await get_model().generate(messages)).completion
        return state

    return solve


def grade(name: str, reviews: list[str]) -> list[tuple[int, str]]:
    samples = [Sample(input=review, id=number) for number, review in enumerate(reviews, 1)]
    _, [log] = eval_set(
        Task(dataset=samples, solver=solver(grader)(), name=name),
        log_dir=str(Path.home() / name),
        model=f"openai/{work.MODEL}",
        model_args={"responses_api": False},
        max_connections=work.CONCURRENCY,
        max_tokens=work.MAX_TOKENS,
        display="none",
        ctl_server=False,
        retry_attempts=1,
    )
    return [(each.id - 1, each.metadata.get("grade")) for each in read_eval_log_sample_summaries(log.location)]


if __name__ == "__main__":
    work.serve_batches(grade=grade)
