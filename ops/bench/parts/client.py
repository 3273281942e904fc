"""Measure the CPU cost of the Python SDK."""

from ops.bench import client
from ops.bench.figures import Figure, Given

ROUNDS, SECONDS = 3, 0.5


def figures(_: Given) -> list[Figure]:
    """Measure the CPU time per call."""
    costs = client.run(client.CALLS, ROUNDS, SECONDS, 0, 0.0).calls
    assert costs is not None
    what = f"a read by the Python client, {client.CALLS} in flight: processor time"
    return [
        Figure(what, "µs", costs.ours_us, 200.0, at_most=True),
        Figure("a change, likewise", "µs", costs.change_us, 200.0, at_most=True),
        Figure(what, "µs", costs.ours_us, None, True, "httpx", costs.httpx_us, costs.ratio),
    ]
