"""Each benchmark runs against real servers, with small sizes."""

from decimal import Decimal

import pytest

from chaos.harness.node_sdk import node_problem
from chaos.testbed.llm_provider import Provider
from ops.bench import overload, sizes
from ops.bench.__main__ import run_part
from ops.bench.features.cases import INTERFACES, USUAL
from ops.bench.framework.figures import RejectedRun
from ops.bench.framework.load import Load, UnexpectedResponse
from ops.bench.framework.paths import ROOT
from ops.bench.peers import etcd
from ops.bench.peers.grpc_client import encode
from ops.bench.peers.programs import MissingProgram, program
from ops.bench.service.deployment import CALLS_PER_REQUEST, deployment


def require(*names: str) -> None:
    try:
        for name in names:
            program(name)
    except MissingProgram as error:
        pytest.skip(str(error))


@pytest.mark.parametrize(
    ("part", "programs"),
    [("claims", ["etcd", "redis-server"]), ("tasks", ["initdb", "redis-server"]), ("failover", [])],
)
def test_a_quick_run_measures_every_system_but_cannot_be_published(part, programs, tmp_path):
    require(*programs)
    result = run_part(part, quick=True)
    headline = result.figures[0]
    assert all(side.values[0] > 0 for side in (headline, *headline.peers))
    assert len(result.versions) == len(programs)
    with pytest.raises(RejectedRun, match="quick"):
        result.publish(tmp_path)


def test_calls_counts_the_log_operations_of_single_and_stacked_decorators():
    values = {figure.label: round(figure.value) for figure in run_part("calls", quick=True).figures}
    assert [values[f"Log operations of {case}"] for case in ("`@limit`", "all four, stacked")] == [1, 2]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("interface", INTERFACES)
def test_features_runs_every_case_of_an_interface(interface):
    if interface == "typescript" and (problem := node_problem()):
        pytest.skip(problem)
    figures = run_part("features", quick=True, interfaces=[interface], control=lambda: 1.0).figures
    assert len({figure.step for figure in figures if figure.step}) == sum(interface in one.interfaces for one in USUAL)
    assert all(figure.value > 0 for figure in figures)


def test_features_compares_with_the_sdk_of_another_checkout():
    result = run_part("features", quick=True, features=["failed"], interfaces=["sync_python"], against=ROOT)
    cpu, reads = (figure for figure in result.figures if figure.peers)
    assert cpu.label == "Client CPU: List 3 failed jobs (Python)"
    assert result.about.commit.startswith(reads.peers[0].name)


def test_finished_restarts_a_node_with_stored_results():
    figures = {figure.label: figure for figure in run_part("finished", quick=True).figures}
    assert figures["Disk per finished job"].value > 100  # the size of a result


@pytest.mark.timeout(600)
def test_service_measures_real_requests_and_replays_one():
    figures = {figure.label: figure for figure in run_part("service", quick=True).figures}
    requests = figures["HTTP requests per request, one at a time"]
    assert min(requests.value, *requests.peers[0].values) > 2 * CALLS_PER_REQUEST
    assert figures["Records per ended request"].value > 7  # its jobs


def test_service_fails_if_a_charge_differs_from_the_bill(monkeypatch):
    with pytest.raises(UnexpectedResponse, match="the provider billed"), deployment(1):
        monkeypatch.setattr(Provider, "bill", Decimal("0.065"))


def test_sizes_reports_each_kind_of_record(capsys):
    sizes.main(["--records", "100"])
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]] == ["Run", "Held", "Once", "Pending"]


def test_overload_reports_calls_and_kept_leases(capsys):
    overload.main(["--clients", "4", "--seconds", "5", "--runs", "1"])
    rate, failed, lost, *_, timeout_ms = capsys.readouterr().out.splitlines()[1].split()
    assert (int(rate) > 0, failed, lost, timeout_ms) == (True, "0", "0", "500,1000")


def test_a_failed_grpc_call_is_not_counted_as_an_operation():
    require("etcd")

    async def put_on_unknown_lease(connection):
        return lambda: connection.call("/etcdserverpb.KV/Put", encode({1: b"key", 3: 12345}))

    with etcd.etcd_cluster() as cluster, pytest.raises(ExceptionGroup) as raised:
        Load(cluster.client(put_on_unknown_lease), 1, cluster.pids, 1.0)()
    assert raised.group_contains(UnexpectedResponse, match="Put failed")
