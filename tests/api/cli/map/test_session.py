"""`runstate map` with a worker: what it pays for, what it reports, and how it continues."""

import json
import signal
from collections import Counter
from pathlib import Path

import pytest

from runstate import NonRetryableError
from runstate.queues.map import batch
from runstate_api.cli.map import writing
from runstate_api.cli.map.reading import read_rows
from tests.sdk.support.workers import serving

COMMAND = ("map", "shout", "words.csv", "--output", "out.csv", "--run", "words", "--window", "1")
WORDS = ["one", "two", "three", "four"]


@pytest.fixture
def calls(space, monkeypatch):
    """The calls of a worker that pays 0.10 for each word, up to 0.40. It fails once for the word "flaky"."""
    monkeypatch.setattr(batch, "CHECK_SECONDS", 0.05)
    calls = Counter()
    client = space.server.client(run="words")

    @client.budget("model", reserve="0.10", limit="0.40")
    def upper(word):
        return word.upper()

    @client.queue("shout", backoff="10m")
    def shout(row):
        calls[word := row["word"]] += 1
        if word == "flaky" and calls[word] == 1:
            raise NonRetryableError("no reply")
        return upper(word)

    client.setup(queues={"shout": {}})
    save(WORDS)
    with serving(client):
        yield calls


def save(words):
    Path("words.csv").write_text("\n".join(["word", *words]))


def results():
    return [row["result"] for row in read_rows(Path("out.csv"))]


def test_dry_run_estimates_the_file_and_the_full_run_reuses_its_rows(space, calls):
    dry = space.run(*COMMAND, "--limit", "1")
    assert (dry.status, results()) == (0, ["ONE"])
    assert "estimate for all 4 rows: 0.4000 USD of 'model'" in dry.err.splitlines()[-1]
    assert space.run(*COMMAND, "--limit", "1").err.splitlines()[-1] == dry.err.splitlines()[-1]
    full = space.run(*COMMAND)
    assert (full.status, results()) == (0, ["ONE", "TWO", "THREE", "FOUR"])
    assert "4/4 rows, 1 reused, model 0.4000 USD" in full.err
    assert "out.csv is unchanged" in space.run(*COMMAND, "--limit", "1").err
    assert len(results()) == 4
    assert calls == Counter(WORDS)


def test_status_tells_failed_rows_from_a_spent_cap(space, calls):
    save(["flaky", *WORDS])
    assert (space.run(*COMMAND).status, results()) == (1, ["", "ONE", "TWO", "THREE", "FOUR"])
    assert "no reply" in next(read_rows(Path("out.csv")))["error"]
    capped = space.run(*COMMAND, "--retry-failed")
    assert capped.status == 75
    assert "budget 'model' is spent" in capped.err
    assert space.run("limits", "set", "model", "--limit", "1").status == 0
    assert (space.run(*COMMAND).status, results()) == (0, ["FLAKY", "ONE", "TWO", "THREE", "FOUR"])


def test_failures_in_a_row_stop_the_command_and_name_its_flags(space, calls):
    save(["flaky", *WORDS])
    stopped = space.run(*COMMAND, "--max-failures", "1")
    assert stopped.status == 70
    assert "with --retry-failed, or raise --max-failures" in stopped.err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_command_continues_with_each_row_once(space, calls, monkeypatch, number):
    def line(values, delimiter, line=writing._line):
        if "TWO" in values:
            signal.raise_signal(number)
        return line(values, delimiter)

    with monkeypatch.context() as patch:
        patch.setattr(writing, "_line", line)
        assert (space.run(*COMMAND).status, results()) == (130, ["ONE"])
    assert (space.run(*COMMAND).status, results()) == (0, ["ONE", "TWO", "THREE", "FOUR"])
    assert calls == Counter(WORDS)


def test_table_has_a_column_for_each_key_of_json_lines(space, calls):
    Path("words.jsonl").write_text("\n".join(map(json.dumps, [{"word": "a"}, {"word": "b", "tags": [1]}])))
    assert space.run(*COMMAND[:2], "words.jsonl", *COMMAND[3:]).status == 0
    assert [(row["input.tags"], row["result"]) for row in read_rows(Path("out.csv"))] == [("", "A"), ("[1]", "B")]


def test_mistakes_are_refused_before_any_row_is_sent(space, calls):
    def refusal(*words):
        refused = space.run(*words)
        assert refused.status != 0
        return refused.err

    assert "is the input" in refusal(*COMMAND, "--output", "./words.csv")
    assert "No such file or directory" in refusal(*COMMAND, "--output", "missing/out.csv")
    assert "no queue is named 'shuot'" in refusal("map", "shuot", *COMMAND[2:])
    save([*WORDS, "five,six"])
    assert "line 6" in refusal(*COMMAND, "--limit", "1")
    save([])
    assert "has no rows" in refusal(*COMMAND)
    assert not calls
