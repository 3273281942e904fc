"""Resolve the RUN argument of a command: the ID, name or key of a run.

A service has a child run per request, all with one name. The cluster therefore does the filtering, and a lookup reads
only as many runs as it needs to reject such a name.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from runstate_api.cli.client.space_reader import PAGE_ROWS, SpaceReader
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row
from runstate_api.cli.core.errors import CommandError

NAME_CHARACTERS_MAX = 256
KEY_CHARACTERS_MAX = 512


class NoSuchRunError(CommandError):
    """No run has the given name or key."""


def find_run(space: SpaceReader, text: str | None) -> str | None:
    """Like `choose_run`, but None is returned unchanged."""
    return None if text is None else choose_run(space, text)


def choose_run(space: SpaceReader, text: str) -> str:
    """Return the ID of the run that `text` means: the active candidate, or else the latest. An ID is returned as is.

    Raises CommandError if `candidates` does, or if several are active.
    """
    if text.startswith("scp_"):
        return text
    found = candidates(space, text)
    active = [run for run in found if run["effective"] == "ACTIVE"]
    if len(active) > 1:
        raise CommandError(f"{len(active)} active runs are named {text!r}; pass one of their IDs: {_ids(active)}")
    return str((active or found)[-1]["id"])


def candidates(space: SpaceReader, text: str) -> list[Row]:
    """Return the child with this key, or the runs with this name, oldest first. Top-level runs hide children.

    Raises CommandError if no run matches, or if `text` is ambiguous. The name of several children with keys always is.
    """
    named, keyed = _named(space, text), _keyed(space, text)
    if keyed:
        both = list({run["id"]: run for run in (*keyed, *reversed(named))}.values())
        if len(both) > 1:
            raise CommandError(f"several runs have the key or name {text!r}; pass one of their IDs: {_ids(both)}")
        return keyed
    if not named:
        raise NoSuchRunError(f"run {text!r} not found; list the runs with `runstate runs --state all --newest`")
    if len(named) > 1 and _have_keys(named):
        count = f"{PAGE_ROWS:,} or more" if len(named) == PAGE_ROWS else f"{len(named):,}"
        raise CommandError(
            f"{count} child runs are named {text!r}; pass the key or ID of one, from "
            "`runstate runs --state all --newest`"
        )
    return named


def describe_run(run: Row) -> str:
    """Return the words that identify a run in a prompt or a summary."""
    if not run["name"] and "key" not in run:
        return f"run {run['id']}"
    name = f" {run['name']!r}" if run["name"] else ""
    key = f" with key {run['key']!r}" if "key" in run else ""
    return f"run{name}{key} ({run['id']})"


def _named(space: SpaceReader, text: str) -> list[Row]:
    """Return the top-level runs with this name or else the children. Of children with keys, only one page is read."""
    if not 0 < len(text) <= NAME_CHARACTERS_MAX:
        return []
    listed = space.rows("/scopes", "scopes", name=text)
    matches: Iterator[Row] = (run for run in listed if run["name"] == text)
    found = list(islice(matches, PAGE_ROWS))
    if not _have_keys(found) or any(run["parentId"] is None for run in found):
        found += matches
    return [run for run in found if run["parentId"] is None] or found


def _have_keys(runs: Sequence[Row]) -> bool:
    return any("key" in run for run in runs)


def _keyed(space: SpaceReader, text: str) -> list[Row]:
    if not 0 < len(text) <= KEY_CHARACTERS_MAX:
        return []
    return list(space.rows("/scopes", "scopes", SHOWN_NAMES_MAX, key=text))


def _ids(runs: Sequence[Row]) -> str:
    return ", ".join(run["id"] for run in runs[:SHOWN_NAMES_MAX])
