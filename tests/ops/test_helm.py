"""Render the chart in `ops/helm`, validate it against the Kubernetes schemas, and run its pods as processes."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import helm_python as helm
import kubernetes_validate
import pytest
import yaml

from chaos.harness.builds import tree_environ
from chaos.harness.cli import run
from chaos.harness.cluster import SMALL_DISK
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program

CHART = Path(__file__).resolve().parents[2] / "ops" / "helm"
KUBERNETES = ("1.27", "1.37")  # the oldest that the chart allows, and the newest with available schemas
PLAINTEXT = {"peers": {"secret": "", "plaintext": True}}
ALL_OTHERWISE = PLAINTEXT | {
    "https": {"secret": "https"},
    "antiAffinity": "preferred",
    "storage": {"class": "fast"},
    "options": {"log_level": "debug", "heartbeat_ms": 60, "local": False},
    "nodeSelector": {"disk": "nvme"},
    "tolerations": [{"key": "x", "operator": "Exists"}],
}


def rendered(values: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Render the chart and return its manifests by kind and name."""
    with helm.Chart.load(str(CHART)) as chart:
        files = chart.render(values, name="runstate", namespace="prod")
    manifests = [one for name, text in files.items() if name.endswith(".yaml") for one in yaml.safe_load_all(text)]
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in manifests}


def test_the_notes_list_the_endpoint_of_every_pod() -> None:
    with helm.Chart.load(str(CHART)) as chart:
        files = chart.render({}, name="runstate", namespace="prod")
    (notes,) = (text for name, text in files.items() if name.endswith("NOTES.txt"))
    urls = ",".join(f"http://runstate-{number}.runstate-nodes.prod.svc:7070" for number in range(3))
    assert f"RUNSTATE_ENDPOINTS={urls}\n" in notes


def test_the_linter_finds_no_error() -> None:
    found = helm.lint(str(CHART))
    assert found["errors"] == []
    assert [message["error"] for message in found["messages"]] == ["icon is recommended"]


@pytest.mark.parametrize("values", [{}, {"nodes": 1}, ALL_OTHERWISE], ids=["defaults", "one node", "all otherwise"])
def test_kubernetes_takes_all_manifests(values: dict[str, Any]) -> None:
    manifests = rendered(values)
    assert len(manifests) == 6
    for manifest in manifests.values():
        for version in KUBERNETES:
            kubernetes_validate.validate(manifest, version, strict=True)


@pytest.mark.parametrize(
    "values",
    [{"nodes": 2}, {"peers": {"secret": ""}}, {"peers": {"plaintext": True}}, {"node": 3}, {"options": {"A": 1}}],
)
def test_values_that_make_no_sense_are_refused(values: dict[str, Any]) -> None:
    with pytest.raises(helm.HelmError, match="don't meet the specifications"):
        rendered(values)


def test_options_reach_the_node_as_they_are_written() -> None:
    options = {"log_kept_entries": 1_000_000, "election_timeout_ms": "500,1000", "local": True}
    (node,) = rendered({"options": options})["StatefulSet/runstate"]["spec"]["template"]["spec"]["containers"]
    environ = environ_of(node, "runstate-0")
    assert environ["RUNSTATE_NODE_LOG_KEPT_ENTRIES"] == "1000000"
    assert environ["RUNSTATE_NODE_ELECTION_TIMEOUT_MS"] == "500,1000"
    assert environ["RUNSTATE_NODE_LOCAL"] == "true"


def test_a_job_that_does_something_else_has_another_name() -> None:
    """A Job is immutable, so a changed Job needs a new name. An unchanged Job must not run again."""

    def job(values: dict[str, Any]) -> str:
        (name,) = (name for name in rendered(values) if name.startswith("Job/"))
        return name

    assert job({}) == job({"antiAffinity": "preferred"}) != job({"image": {"tag": "0.2.0"}})


def environ_of(container: dict[str, Any], pod: str) -> dict[str, str]:
    """Return a container's environment variables, expanded as Kubernetes would expand them in this pod."""
    environ: dict[str, str] = {}
    for variable in container["env"]:
        value = variable.get("value", pod)
        assert "value" in variable or variable["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
        environ[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: environ[found[1]], value)
    return environ


@pytest.fixture
def ports() -> Iterator[list[int]]:
    with PortBlock() as block:
        yield block.ports


def test_its_pods_become_a_cluster(tmp_path: Path, ports: list[int]) -> None:
    """Run the pods as local processes, with their environment, the secrets as files, and loopback addresses."""
    manifests = rendered({"options": SMALL_DISK})
    pods = [f"runstate-{number}" for number in range(3)]
    secrets = tmp_path / "secrets"
    assert run(tmp_path, "certs", "--dir", str(secrets / "peers"), *pods).status == 0
    (secrets / "operator").mkdir()
    (secrets / "operator" / "operator.key").write_text("rsop_of-the-tests-of-the-chart")

    def here(container: dict[str, Any], pod: str) -> dict[str, str]:
        number = pods.index(pod)
        environ = environ_of(container, pod)
        domain = f"{manifests['StatefulSet/runstate']['spec']['serviceName']}.prod.svc"
        for name, value in environ.items():
            value = value.replace("/etc/runstate", str(secrets)).replace("0.0.0.0:7080", f"127.0.0.1:{ports[number]}")
            for other, port in zip(pods, ports, strict=False):
                value = value.replace(f"{other}.{domain}:7080", f"127.0.0.1:{port}")
            environ[name] = value
        listen = f"127.0.0.1:{ports[3 + number]}"
        return {"RUNSTATE_NODE_LISTEN": listen, "RUNSTATE_NODE_DATA": str(tmp_path / pod), **environ}

    (node,) = manifests["StatefulSet/runstate"]["spec"]["template"]["spec"]["containers"]
    (job,) = (manifest for name, manifest in manifests.items() if name.startswith("Job/"))
    (bootstrap,) = job["spec"]["template"]["spec"]["containers"]
    programs: list[Program] = []
    try:
        for pod in pods:
            command = [sys.executable, "-m", "runstate_api.cli", "node"]
            environ = {**tree_environ(), **here(node, pod)}
            programs.append(Program(pod, command, tmp_path / f"{pod}.log", environ=environ))
        first = run(tmp_path, *bootstrap["args"], environ=here(bootstrap, pods[0]))
        assert first.status == 0, first.err
        for pod, program in zip(pods, programs, strict=True):
            ready = run(tmp_path, "node", "probe", "--ready", "--wait", "60", environ=here(node, pod))
            assert ready.status == 0, ready.err + program.log_tail()
        assert run(tmp_path, *bootstrap["args"], environ=here(bootstrap, pods[0])) == first
    finally:
        for program in programs:
            program.close()
