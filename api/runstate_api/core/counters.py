"""Counters of the HTTP server: plain numbers that the event loop updates and the `metrics` package exports.

Labels come only from the declarations and the error table, never from a request, so their cardinality is bounded.
"""

from collections import defaultdict

from runstate_cluster.runtime.metrics import Histogram


class HttpCounters:
    """The counters and histograms of one HTTP server.

    Attributes:
        requests: Responses by (operation, status, error code).
        seconds: Request latency by operation, excluding long polls and streams.
        commit_seconds: Time from proposing an operation to its outcome on this node.
    """

    def __init__(self) -> None:
        self.requests: dict[tuple[str, int, str], int] = defaultdict(int)
        self.seconds: dict[str, Histogram] = defaultdict(Histogram)
        self.commit_seconds = Histogram()
        self.forwarded = 0  # operations forwarded to the leader
        self.no_response = 0  # connections closed because the outcome is unknown and a retry is unsafe
        self.shed = 0  # requests and batch items that admission control rejected
        self.empty_wakeups = 0  # proposals of parked requests that found no work
        self.disconnected = 0  # requests whose client disconnected before the response
