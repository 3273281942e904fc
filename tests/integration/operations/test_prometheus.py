"""A real Prometheus scrapes three nodes with the shipped configuration.

Every metric used by an alert or a graph has data, and the alerts fire.
"""

import time
from collections.abc import Iterator

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import eventually
from ops.grafana.dashboards import CLUSTER, WORK
from ops.grafana.panels import METRIC
from tests.cluster.support.certificates import Authority
from tests.integration.operations.test_tls import Encrypted
from tests.integration.support.prometheus import EVERY_SECOND, Prometheus, needs_prometheus

pytestmark = [pytest.mark.slow, needs_prometheus]
KEY = "the-key-of-prometheus"


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Space, Prometheus]]:
    folder = tmp_path_factory.mktemp("prometheus")
    (folder / "key").write_text(KEY)
    trusted, options = Authority.for_clients(folder / "clients")
    options["metrics_key_file"] = str(folder / "key")
    with (
        pytest.MonkeyPatch.context() as environ,
        Cluster(folder / "cluster", options=options) as cluster,
        PortBlock() as block,
    ):
        environ.setenv("SSL_CERT_FILE", str(trusted))
        space = Encrypted(cluster, Authority(folder / "authority")).space
        fill(space)
        key_and_ca = {
            "# (authorization:|  credentials_file:)": r"\1",
            "/etc/prometheus/runstate.key": str(folder / "key"),
            "# (scheme: https|tls_config:|  ca_file:)": r"\1",
            "/etc/prometheus/https-ca.pem": str(trusted),
        }
        prometheus = Prometheus(folder / "prometheus", cluster.urls, block.ports[0], config=EVERY_SECOND | key_and_ca)
        cluster.programs.append(prometheus.program)
        try:
            yield space, prometheus
        finally:
            prometheus.program.close()


def fill(space: Space) -> None:
    """Create one of each resource that has a utilization metric."""
    node = space.cluster.nodes[0]
    run = space.do(node, "PUT", "/runs/watched", {})["id"]
    who = {"scopeId": run, "holder": "ann"}
    for path, body in {
        "/mailboxes": {"name": "jobs"},
        "/allowances": {"name": "search", "unitsLimit": 5, "windowSeconds": 60},
        "/permits": {"name": "gpus", "units": 2},
        "/budgets": {"name": "tokens", "currency": "EUR", "scale": 2, "limitMinor": "1000"},
    }.items():
        made = space.do(node, "POST", path, body)["id"]
        match path:
            case "/mailboxes":
                space.do(node, "POST", "/tasks", {"mailboxId": made, "scopeId": run, "taskKey": "t", "input": 1})
            case "/permits":
                space.do(node, "POST", f"/permits/{made}/acquire", {**who, "holderSession": "s"})
            case "/budgets":
                space.do(node, "POST", f"/budgets/{made}/reserve", {**who, "amountMinor": "950"})
    full = space.cluster.space("full")
    assert node.operator_call("PATCH", f"/spaces/{full.id}", {"settings": {"maxRecords": 1}}).status == 200
    eventually(lambda: full.call(node, "POST", "/scopes", {}).status == 507, within_seconds=10, what="a refusal")


def work(space: Space) -> None:
    """Send some requests to every node, so that rate queries have data."""
    for node in space.cluster.nodes:
        space.do(node, "PUT", "/runs/watched", {})
        space.do(node, "POST", "/scopes", {})


def test_every_alert_and_every_graph_has_data(watched: tuple[Space, Prometheus]) -> None:
    space, prometheus = watched
    prometheus.wait_ready()
    rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    graphs = [
        query
        for board in (CLUSTER, WORK)
        for panels in board.rows.values()
        for p in panels
        for query in p.queries.values()
    ]
    wanted = {query.replace("$__rate_interval", "10s") for query in graphs}
    wanted |= {found[0] for rule in rules for found in METRIC.finditer(rule["query"])}
    assert len(wanted) > 50

    def look() -> bool:
        work(space)
        time.sleep(1)  # the scrape interval
        wanted.difference_update([query for query in wanted if prometheus.has_data(query)])
        return not wanted

    eventually(look, within_seconds=40, what=lambda: "data for\n" + "\n".join(sorted(wanted)))


def test_firing_alerts_name_the_resource(watched: tuple[Space, Prometheus]) -> None:
    """This cluster's certificates expire tomorrow and its budget is nearly spent."""
    _, prometheus = watched

    def look() -> set[str]:
        return {alert["annotations"]["summary"] for alert in prometheus.firing()}

    eventually(lambda: "95% of tokens is spent or reserved" in look(), within_seconds=30, what=lambda: str(look()))
    eventually(lambda: any("certificate of n3" in text for text in look()), within_seconds=30, what=lambda: str(look()))
    assert not [
        rule for group in prometheus.get("rules")["groups"] for rule in group["rules"] if rule["health"] == "err"
    ]
