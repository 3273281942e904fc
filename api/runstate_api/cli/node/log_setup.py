"""The log of a node, on standard error, a record after the other, time in UTC: for people `time level logger: message`,
for programs a JSON object a line, whose traceback is a field and not lines of its own.

What has to do with one request has its id, which the client got as `X-Request-Id`.

Nothing that is logged may hold a key, a token or a payload. That is the duty of whoever logs; there is no filter that
could be trusted to find them.
"""

import json
import logging
import time

REQUEST_ID = "request_id"  # the extra field of a record that has to do with one request


def log_to_stderr(level: str, form: str = "console") -> None:
    """Send the records of all loggers from this level on ("debug", "info", "warning", "error") to standard error.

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

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - of logging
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
        return json.dumps(fields, ensure_ascii=False)
