"""Import this module in a worker to report each final failure of a job to Sentry. See ops/docs/recipes.md."""

import logging
from typing import Any

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration


def tag_job(event: Any, hint: dict[str, Any]) -> Any:
    record: Any = hint.get("log_record")
    if hasattr(record, "runstate_job_id"):
        job = {"queue": record.runstate_queue, "job": record.runstate_job_id, "run": record.runstate_run_id}
        event["tags"] = {**event.get("tags", {}), **record.runstate_tags, **job}
    return event


errors = LoggingIntegration(level=None, event_level=logging.ERROR)
# This reads SENTRY_DSN. Variables would show a job's input; version 2 omits them with include_local_variables=False.
sentry_sdk.init(integrations=[errors], before_send=tag_job, data_collection={"stack_frame_variables": False})
