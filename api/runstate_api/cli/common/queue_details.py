"""A queue's largest partitions and its schedules, for `runstate queues QUEUE` and `runstate explain QUEUE`."""

from collections.abc import Iterator
from datetime import datetime

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.common.listing import LIMIT_DEFAULT, Row, notify
from runstate_api.cli.core.durations import format_exact_duration, relative
from runstate_api.cli.core.table import table, terminal_width

PARTITION_HEADINGS = ("PARTITION", "RUN", "WAITING", "RUNNING", "LIMIT")
SCHEDULE_HEADINGS = ("SCHEDULE", "RUN", "REPEATS", "LAST", "NEXT")

# Maps a schedule's `errorCode` to why it cannot submit its task.
OBSTACLES = {
    "BACKLOG_FULL": "the backlog is full",
    "RESOURCE_EXHAUSTED": "the space is at a limit",
    "NOT_FOUND": "a required resource is missing",
}


def fetch_queue(space: SpaceReader, queue_id: str, limit: int = LIMIT_DEFAULT) -> Row:
    """Return the `/ops/queues` response, with up to `limit` `schedules`, and `moreSchedules`."""
    queue = space.get(f"/ops/queues/{segment(queue_id)}")
    schedules = list(space.rows("/schedules", "schedules", limit + 1, mailboxId=queue_id))
    return queue | {"schedules": schedules[:limit], "moreSchedules": len(schedules) > limit}


def queue_tables(space: SpaceReader, queue: Row) -> Iterator[str]:
    """Yield the sanitized tables of a queue from `fetch_queue`, each after an empty line. Empty ones are omitted."""
    partitions, schedules = queue.get("partitions", ()), queue.get("schedules", ())
    runs = {id_: _run_name(space, id_) for id_ in {row["scopeId"] for row in (*partitions, *schedules)}}
    if partitions:
        rows = [
            (row["name"], runs[row["scopeId"]], row["waiting"], row["running"], row.get("perPartition"))
            for row in partitions
        ]
        yield from ("", table(PARTITION_HEADINGS, rows, width=terminal_width(), cut=("PARTITION", "RUN")))
    if schedules:
        rows = [
            (
                row["name"],
                runs[row["scopeId"]],
                format_recurrence(row),
                relative(row.get("lastFiredAt"), space.now),
                _next_firing(row, space.now),
            )
            for row in schedules
        ]
        yield from ("", table(SCHEDULE_HEADINGS, rows, width=terminal_width(), cut=("SCHEDULE", "RUN", "REPEATS")))


def notify_omitted(queue: Row) -> None:
    """Say which lists of a queue from `fetch_queue` are truncated."""
    if queue.get("partitionCount", 0) > (shown := len(queue.get("partitions", ()))):
        notify(f"showing the {shown} largest of {queue['partitionCount']:,} partitions")
    if queue.get("moreSchedules"):
        shown = len(queue["schedules"])
        notify(f"showing the first {shown} schedules; for more, use `runstate queues QUEUE --limit NUMBER`")


def format_recurrence(schedule: Row) -> str:
    """Format when a schedule fires: `every 1h30m` or `0 3 * * * Europe/Berlin`."""
    if "cron" in schedule:
        return f"{schedule['cron']} {schedule.get('timeZone', 'UTC')}"
    return f"every {format_exact_duration(schedule['everySeconds'])}"


def _next_firing(schedule: Row, now: datetime) -> str:
    if code := schedule.get("errorCode"):
        return f"retrying: {OBSTACLES.get(code, code)}"
    if schedule.get("waitsForTask"):
        return f"skipped until {schedule['lastTaskId']} ends"
    return relative(schedule["nextFireAt"], now) or "being computed"


def _run_name(space: SpaceReader, run_id: str) -> str:
    run = space.get(f"/scopes/{run_id}")
    return str(run.get("key") or run["name"] or run_id)
