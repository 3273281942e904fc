"""Configure a node's logging to standard error, with UTC timestamps.

The console format is `time level logger: message`. The JSON format has one object per line, with any traceback in a
field. Records about a request include its ID, which the client receives in `X-Request-Id`.

Log calls must never include keys, tokens or payloads. No filter removes them, because none could do so reliably.
"""

import json
import logging
import time

from runstate_api.core.unsafe_text import escape_json

REQUEST_ID = "request_id"  # the `extra` field that holds a record's request ID


def log_to_stderr(level: str, form: str = "console") -> None:
    """Send the records of all loggers to standard error.

    Args:
        level: The minimum level: "debug", "info", "warning" or "error".
        form: "console" or "json".
    """
    handler = logging.StreamHandler()
    handler.setFormatter(_JsonLines() if form == "json" else _Console())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)


class _Console(logging.Formatter):
    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self.converter = time.gmtime

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides logging.Formatter
        request_id = getattr(record, REQUEST_ID, None)
        return super().formatMessage(record) + (f" ({request_id})" if request_id else "")


class _JsonLines(_Console):
    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": self.formatTime(record),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if request_id := getattr(record, REQUEST_ID, None):
            fields["requestId"] = request_id
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return escape_json(json.dumps(fields, ensure_ascii=False))
