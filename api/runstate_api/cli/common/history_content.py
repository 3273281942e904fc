"""The replies, results, errors, messages and questions of a durable job, for `runstate explain --content`."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

from runstate_api.cli.client.http import ApiResponseError
from runstate_api.cli.common.listing import Row
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import sanitize
lazy from runstate.config import resolve_payload_store
lazy from runstate.durable.history.content import read_contents

SHOWN_CHARACTERS = 5_000  # of one text; a summary is shorter


@contextmanager
def requiring_permission() -> Iterator[None]:
    """Turn the refusal of a request for bodies into advice. A key with `work` is asked for a lease's token."""
    try:
        yield
    except ApiResponseError as error:
        if error.code not in ("FORBIDDEN", "STALE_CLAIM"):
            raise
        raise CommandError(
            "failed to read the job's content: the API key lacks the permission content. Create one that has it, with "
            "`runstate key create --permissions work,read,content`, or omit --content"
        ) from None


def add_contents(records: list[Row], messages: list[Row]) -> list[Row]:
    """Return the model calls, steps and waits among all records, with a `content` in place of each body."""
    contents = read_contents(records, messages, resolve_payload_store())
    listed = [record for record in records if "state" in record]
    for record in listed:
        if record.pop("body", None) is not None:
            record["content"] = contents[record["number"]]
    return listed


def content_lines(content: Row) -> Iterator[str]:
    """Yield a content below its row. Each line has a margin, so that it cannot pass for the command's own output."""
    for label, text in _fields(content):
        if len(text) > SHOWN_CHARACTERS:
            text = f"{text[:SHOWN_CHARACTERS]}… (shortened; --json prints all of it)"
        first, *others = f"{label}: {text}".expandtabs(4).splitlines()
        yield sanitize(f"    | {first}")
        yield from (sanitize(f"    |   {line}".rstrip()) for line in others)


def _fields(content: Row) -> Iterator[tuple[str, str]]:
    for name, label in (("arguments", "arguments"), ("error", "error"), ("text", "reply")):
        if content.get(name):
            yield label, content[name]
    yield from ((f"calls {call['name']}", call["arguments"]) for call in content.get("toolCalls", ()))
    if "question" in content:
        yield "question", json.dumps(content["question"], ensure_ascii=False)
    if "result" in content:
        label = f"message on {content['topic']!r}" if "topic" in content else "result"
        yield "answer" if "question" in content else label, json.dumps(content["result"], ensure_ascii=False)
    for name, label in (("response", "response body"), ("omitted", "not shown")):
        if name in content:
            yield label, content[name]
