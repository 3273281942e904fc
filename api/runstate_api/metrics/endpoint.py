"""`/metrics`: what the node counts, in the text format of Prometheus.

The hot path counts in plain numbers (`measures`, `runstate_cluster.runtime.metrics`); they get names, help and labels only when they are
asked for. Names are part of the interface: dashboards and alerts read them.

Anybody who reaches the node may ask, and is told nothing that users have named. With `metrics_key_file` the page wants
that key, and names spaces, queues, quotas, pools and budgets.
"""

from __future__ import annotations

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
    """connections, in_flight, long_polls: how many there are now."""

    def __init__(
        self,
        replica: Replica,
        measures: HttpCounters,
        connections: Callable[[], int],
        in_flight: Callable[[], int],
        long_polls: Callable[[], int],
        turned_out: Callable[[], int],
        https: HttpsCertificate | None,
    ) -> None:
        self._replica = replica
        self._counters = measures
        self._evicted = turned_out
        self._https = https
        self._gauges = {
            "runstate_connections": ("connections of clients", connections),
            "runstate_requests_in_flight": ("requests that have no answer yet, long polls included", in_flight),
            "runstate_long_polls": ("requests that wait for something to happen", long_polls),
        }

    def collect(self) -> Iterator[Metric]:
        yield from self._http()
        yield from raft_metrics(self._replica.metrics)
        yield from self._members()

    def _members(self) -> Iterator[Metric]:
        counts = GaugeMetricFamily(
            "runstate_member_counts",
            "1 if the votes and acknowledgements of a connected member do, with the disk that it has now",
            labels=("node",),
        )
        ends = GaugeMetricFamily(
            "runstate_certificate_expires_seconds",
            "Unix time at which the certificate of a connected member ends, without TLS nothing",
            labels=("node",),
        )
        for member in self._replica.status().members:
            if member.counts is not None:
                counts.add_metric((member.id,), member.counts)
            if member.certificate_ends_at is not None:
                ends.add_metric((member.id,), member.certificate_ends_at)
        yield counts
        yield ends

    def _http(self) -> Iterator[Metric]:
        measures = self._counters
        requests = CounterMetricFamily(
            "runstate_requests", "answered requests and operations of batches", labels=("operation", "status", "code")
        )
        for (operation, status, code), number in sorted(measures.requests.items()):
            requests.add_metric((operation, str(status), code), number)
        yield requests
        seconds = HistogramMetricFamily(
            "runstate_request_seconds", "to the answer, without waits on purpose", labels=("operation",)
        )
        for operation, observed in sorted(measures.seconds.items()):
            seconds.add_metric((operation,), *buckets(observed))
        yield seconds
        yield histogram(
            "runstate_commit_seconds", "from a proposal to its outcome at this node", measures.commit_seconds
        )
        yield CounterMetricFamily(
            "runstate_operations_forwarded", "operations proposed while another node led", value=measures.forwarded
        )
        yield CounterMetricFamily(
            "runstate_requests_unanswered",
            "connections closed because nobody knows the outcome and a repeat would not be safe",
            value=measures.no_response,
        )
        yield CounterMetricFamily(
            "runstate_requests_woken_in_vain",
            "times that a request which waits for something to be handed out was proposed and found nothing",
            value=measures.empty_wakeups,
        )
        yield CounterMetricFamily(
            "runstate_requests_gone", "requests whose client left before the answer", value=measures.disconnected
        )
        yield CounterMetricFamily(
            "runstate_connections_turned_out",
            "connections without a known key that were ended because the node had its maximum",
            value=self._evicted(),
        )
        if self._https is not None:
            yield GaugeMetricFamily(
                "runstate_https_certificate_expires_seconds",
                "Unix time at which the certificate ends that clients of this node see",
                value=self._https.ends_at,
            )
        for name, (about, read) in self._gauges.items():
            yield GaugeMetricFamily(name, about, value=read())


class MetricsPage:
    """credentials: with the keys that the page wants; where it wants none, it names nothing."""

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
            "Counters and gauges in the text format of Prometheus. With `metrics_key_file` the node wants that key.",
            self.respond,
            content_type="text/plain",
            errors=(UNAUTHENTICATED,),
        )

    async def respond(self, call: Call) -> Page:
        if self._credentials.metrics is not None:
            header = None if call.request is None else call.request.headers.get("Authorization")
            if self._authenticator.actor(header) not in self._credentials.metrics:
                raise ApiError(UNAUTHENTICATED, "this is not the key of metrics_key_file")
        # Anybody may ask, and it takes a while: who asks meanwhile gets the page that is being made.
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
            await asyncio.sleep(0)  # there are thousands of lines
        return Page(200, TEXT_FORMAT, b"".join(written))


class _SingleFamily(Collector):
    """One family by itself, so that it can be written by itself."""

    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterator[Metric]:
        yield self._family
