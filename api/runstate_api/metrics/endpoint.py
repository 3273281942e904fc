"""Serve `/metrics` in the Prometheus text format.

The hot path counts in plain numbers (`runstate_api.core.counters`, `runstate_cluster.runtime.metrics`). They get names,
help texts and labels only during a scrape. Metric names are a public interface, because dashboards and alerts use them.

By default the endpoint needs no key and omits all user-chosen names. With `metrics_key_file` it requires that key, and
labels spaces, queues, quotas, pools and budgets by name.
"""

import asyncio
from collections.abc import Callable, Iterator

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from runstate_api.auth.authentication import Authenticator
from runstate_api.auth.credentials import Credentials
from runstate_api.core.counters import HttpCounters
from runstate_api.core.replica import Replica
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import Page
from runstate_api.http.tls import HttpsCertificate
from runstate_api.metrics.raft import buckets, histogram, raft_metrics
from runstate_api.metrics.state_machine import MachineMetrics
from runstate_api.metrics.utilization import UtilizationMetrics
from runstate_statemachine.schema.errors import UNAUTHENTICATED, ApiError

TEXT_FORMAT = "text/plain; version=0.0.4; charset=utf-8"


class NodeCollector(Collector):
    """Collects the HTTP, Raft and membership metrics of a node. The callables return current values."""

    def __init__(
        self,
        replica: Replica,
        counters: HttpCounters,
        connections: Callable[[], int],
        in_flight: Callable[[], int],
        long_polls: Callable[[], int],
        queued: Callable[[], dict[str, int]],
        evicted: Callable[[], int],
        https: HttpsCertificate | None,
    ) -> None:
        self._replica = replica
        self._counters = counters
        self._queued = queued
        self._evicted = evicted
        self._https = https
        self._gauges = {
            "runstate_connections": ("Open client connections.", connections),
            "runstate_requests_in_flight": ("Requests without a response yet, including long polls.", in_flight),
            "runstate_long_polls": ("Requests that are waiting for a state change.", long_polls),
        }

    def collect(self) -> Iterator[Metric]:
        yield from self._http()
        yield from raft_metrics(self._replica.metrics)
        yield from self._members()

    def _members(self) -> Iterator[Metric]:
        connected = GaugeMetricFamily(
            "runstate_member_connected",
            "1 if a member is this node or is connected to it, 0 otherwise. Every voter and learner has a series.",
            labels=("node",),
        )
        counts = GaugeMetricFamily(
            "runstate_member_counts",
            "1 if a connected member is a voter with its current disk, 0 if it is a learner.",
            labels=("node",),
        )
        ends = GaugeMetricFamily(
            "runstate_certificate_expires_seconds",
            "Unix time at which a connected member's peer certificate expires. Absent without TLS.",
            labels=("node",),
        )
        for member in self._replica.status().members:
            connected.add_metric((member.id,), member.connected)
            if member.counts is not None:
                counts.add_metric((member.id,), member.counts)
            if member.certificate_ends_at is not None:
                ends.add_metric((member.id,), member.certificate_ends_at)
        yield connected
        yield counts
        yield ends

    def _http(self) -> Iterator[Metric]:
        counters = self._counters
        requests = CounterMetricFamily(
            "runstate_requests",
            "Completed requests, including each operation of a batch.",
            labels=("operation", "status", "code"),
        )
        for (operation, status, code), number in sorted(counters.requests.items()):
            requests.add_metric((operation, str(status), code), number)
        yield requests
        seconds = HistogramMetricFamily(
            "runstate_request_seconds", "Request latency, excluding long polls and streams.", labels=("operation",)
        )
        for operation, observed in sorted(counters.seconds.items()):
            seconds.add_metric((operation,), *buckets(observed))
        yield seconds
        yield histogram(
            "runstate_commit_seconds",
            "Time from proposing an operation to its outcome on this node.",
            counters.commit_seconds,
        )
        yield CounterMetricFamily(
            "runstate_operations_forwarded",
            "Operations proposed while this node was not the leader.",
            value=counters.forwarded,
        )
        yield CounterMetricFamily(
            "runstate_requests_unanswered",
            "Requests closed without a response, because the outcome was unknown and a retry was not safe.",
            value=counters.no_response,
        )
        yield CounterMetricFamily(
            "runstate_requests_woken_in_vain",
            "Receive and admit requests that were woken and proposed, but found no work.",
            value=counters.empty_wakeups,
        )
        yield CounterMetricFamily(
            "runstate_requests_gone",
            "Requests whose client disconnected before the response.",
            value=counters.disconnected,
        )
        yield CounterMetricFamily(
            "runstate_requests_shed",
            "Requests and operations of a batch that this node rejected with 429 because it was overloaded.",
            value=counters.shed,
        )
        queued = GaugeMetricFamily(
            "runstate_requests_queued",
            "Requests that wait for their turn to start, by priority: renewal, urgent or work.",
            labels=("priority",),
        )
        for priority, number in self._queued().items():
            queued.add_metric((priority,), number)
        yield queued
        yield CounterMetricFamily(
            "runstate_connections_turned_out",
            "Unauthenticated connections evicted because the node reached its connection limit.",
            value=self._evicted(),
        )
        if self._https is not None:
            yield GaugeMetricFamily(
                "runstate_https_certificate_expires_seconds",
                "Unix time at which this node's HTTPS certificate expires.",
                value=self._https.ends_at,
            )
        for name, (description, read) in self._gauges.items():
            yield GaugeMetricFamily(name, description, value=read())


class MetricsPage:
    """The `/metrics` endpoint. It includes user-chosen names only if `credentials` has metrics keys."""

    def __init__(self, counts: NodeCollector, replica: Replica, credentials: Credentials) -> None:
        self._credentials = credentials
        self._authenticator = Authenticator(Credentials())
        names = credentials.metrics is not None
        self._utilization = UtilizationMetrics(replica, names)
        self._registry = CollectorRegistry()
        for collector in (counts, MachineMetrics(replica, names), self._utilization):
            self._registry.register(collector)
        ProcessCollector(registry=self._registry)
        self._rendering: asyncio.Future[Page] | None = None

    def endpoint(self) -> NodeEndpoint:
        return NodeEndpoint(
            "metrics",
            "GET",
            "/metrics",
            None,
            "Get metrics in the Prometheus text format. If `metrics_key_file` is set, a key from it is required.",
            self.respond,
            content_type="text/plain",
            errors=(UNAUTHENTICATED,),
        )

    async def respond(self, call: Call) -> Page:
        if self._credentials.metrics is not None:
            header = None if call.request is None else call.request.headers.get("Authorization")
            if self._authenticator.actor(header) not in self._credentials.metrics:
                raise ApiError(UNAUTHENTICATED, "invalid metrics key; send a key from metrics_key_file")
        # Rendering is slow and may need no key, so concurrent scrapes share one rendering.
        if self._rendering is None:
            self._rendering = asyncio.ensure_future(self._render())
            self._rendering.add_done_callback(self._on_rendered)
        return await asyncio.shield(self._rendering)

    def _on_rendered(self, _: asyncio.Future[Page]) -> None:
        self._rendering = None

    async def _render(self) -> Page:
        await self._utilization.refresh()
        written = []
        for family in self._registry.collect():
            written.append(generate_latest(_SingleFamily(family)))
            await asyncio.sleep(0)  # yield to the event loop, because there are thousands of lines
        return Page(200, TEXT_FORMAT, b"".join(written))


class _SingleFamily(Collector):
    """Wraps one metric family, so that it can be rendered separately."""

    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterator[Metric]:
        yield self._family
