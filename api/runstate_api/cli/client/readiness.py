"""Query a node's `/readyz` endpoint, which needs no key."""

from typing import Any

import msgspec

from runstate_api.cli.client.http import UnreachableError, request
from runstate_api.cli.client.proxy import ProxyChoice, direct

# A node serves /readyz from memory, so a slower response means that it is hung.
PROBE_SECONDS = 2.0


class Probe(msgspec.Struct, frozen=True):
    """The result of one readiness check.

    Attributes:
        problem: A short reason why the node is not ready, or "" if it is ready.
        body: The response body, or {} if the node is unreachable.
        certificate_ends_at: When the node's HTTPS certificate expires, in Unix seconds.
        relayed: Whether the endpoint is a reverse proxy.
    """

    endpoint: str
    reachable: bool
    problem: str
    body: dict[str, Any]
    certificate_expires_at: float | None = None
    relayed: bool = False

    @property
    def is_learner(self) -> bool:
        """Whether the node is not ready only because it does not vote."""
        return bool(self.body.get("learner"))

    @property
    def is_serving(self) -> bool:
        """Whether the node follows a leader and serves requests, as a voter or a learner."""
        return not self.problem or self.is_learner


def probe(endpoint: str, proxy: ProxyChoice = direct) -> Probe:
    """Check whether a node is ready. An unreachable node is reported in the result, not as an exception."""
    try:
        response = request(endpoint, "GET", "/readyz", timeout_seconds=PROBE_SECONDS, proxy=proxy)
    except UnreachableError as error:
        return Probe(endpoint, reachable=False, problem=str(error), body={})
    problem = "" if response.status == 200 else str(response.body.get("reason") or "not ready")
    return Probe(
        endpoint,
        reachable=True,
        problem=problem,
        body=response.body,
        certificate_expires_at=response.certificate_expires_at,
        relayed=response.relayed,
    )
