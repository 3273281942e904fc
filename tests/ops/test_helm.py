"""Render the chart in `ops/helm`, validate it against the Kubernetes schemas, and run its pods as processes."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import helm_python as helm
import kubernetes_validate
import pytest
import yaml

from chaos.harness.cluster import SMALL_DISK
from chaos.harness.http import call
from tests.integration.support.doc_examples import sections
from tests.ops.pods import DOMAIN, NAMES, OPERATOR_KEY, Pods, Spec, environ_of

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
    "imagePullSecrets": [{"name": "registry"}],
    "priorityClassName": "high",
    "serviceAccount": {"create": True, "annotations": {"role": "backups"}},
    "commonLabels": {"team": "agents", "app.kubernetes.io/name": "ignored"},
    "podLabels": {"tier": "state", "app.kubernetes.io/component": "ignored"},
    "service": {"annotations": {"internal": "true"}},
    "bootstrap": {"podAnnotations": {"sidecar": "false"}},
    "ipFamily": "IPv6",
    "updateStrategy": {"partition": 2},
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraVolumes": [{"name": "metrics", "secret": {"secretName": "metrics"}}],
    "extraVolumeMounts": [{"name": "metrics", "mountPath": "/etc/metrics"}],
    "initContainers": [{"name": "download", "image": "downloader"}],
}
RESTORE = {"restore": {"file": "/var/lib/runstate/restore.backup"}}
KEY = "--operator-key-file /etc/runstate/operator/operator.key"
# The values that a release of the first chart has. `helm upgrade --reuse-values` renders with only these.
FIRST_VALUES = (
    *("image", "nodes", "operatorKey", "peers", "https", "options", "storage", "resources", "antiAffinity"),
    *("podAnnotations", "nodeSelector", "tolerations"),
)


def rendered(values: dict[str, Any], revision: int = 1, folder: Path = CHART) -> dict[str, Spec]:
    """Render the chart and return its manifests by kind and name. A revision above 1 is an upgrade."""
    with helm.Chart.load(str(folder)) as chart:
        files = chart.render(
            values,
            name="runstate",
            namespace="prod",
            revision=revision,
            is_install=revision == 1,
            is_upgrade=revision > 1,
        )
    manifests = [one for name, text in files.items() if name.endswith(".yaml") for one in yaml.safe_load_all(text)]
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in manifests}


def node_pod(manifests: dict[str, Spec]) -> Spec:
    spec: Spec = manifests["StatefulSet/runstate"]["spec"]["template"]["spec"]
    return spec


def job_pods(manifests: dict[str, Spec]) -> list[Spec]:
    return [manifest["spec"]["template"]["spec"] for name, manifest in manifests.items() if name.startswith("Job/")]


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


@pytest.mark.parametrize(
    ("values", "count"),
    [({}, 6), ({"nodes": 1}, 6), (ALL_OTHERWISE, 7), (ALL_OTHERWISE | RESTORE, 6)],
    ids=["defaults", "one node", "customized", "restore"],
)
def test_manifests_match_the_kubernetes_schemas(values: dict[str, Any], count: int) -> None:
    manifests = rendered(values)
    assert len(manifests) == count
    for manifest in manifests.values():
        for version in KUBERNETES:
            kubernetes_validate.validate(manifest, version, strict=True)


@pytest.mark.parametrize(
    "values",
    [
        {"nodes": 2},
        {"peers": {"secret": ""}},
        {"peers": {"plaintext": True}},
        {"node": 3},
        {"options": {"A": 1}},
        {"restore": {"file": "relative"}},
        {"ipFamily": "6"},
        {"updateStrategy": {"type": "OnDelete", "partition": 1}},
        {"imagePullSecrets": ["registry"]},
    ],
)
def test_invalid_values_are_rejected(values: dict[str, Any]) -> None:
    with pytest.raises(helm.HelmError, match="don't meet the specifications"):
        rendered(values)


def test_the_notes_quote_the_file_to_restore() -> None:
    file = "/var/lib/runstate/Ann's copy"
    with helm.Chart.load(str(CHART)) as chart:
        files = chart.render({"restore": {"file": file}}, name="runstate", namespace="prod", is_install=True)
    (notes,) = (text for name, text in files.items() if name.endswith("NOTES.txt"))
    upload, rename = (shlex.split(line) for line in notes.splitlines() if "-c restore" in line)
    assert (upload[-4], rename[-2:]) == (file, [f"{file}.part", file])


def test_documented_values_give_the_node_a_filter_and_a_backup_volume() -> None:
    page = (CHART.parents[1] / "SECURITY.md").read_text()
    dockerfile, values = dict(sections(page))["Encrypt backups in containers"]
    manifests = rendered(yaml.safe_load(values.text))
    kubernetes_validate.validate(manifests["StatefulSet/runstate"], KUBERNETES[-1], strict=True)
    (node,) = node_pod(manifests)["containers"]
    environ = environ_of(node, "runstate-0")
    assert environ["RUNSTATE_NODE_BACKUP_DIRECTORY"] in [mount["mountPath"] for mount in node["volumeMounts"]]
    assert f"recipients {environ['RUNSTATE_NODE_BACKUP_FILTER'].split()[-1]}\n" in dockerfile.text


def test_options_reach_the_node_unchanged() -> None:
    options = {"log_kept_entries": 1_000_000, "election_timeout_ms": "500,1000", "local": True}
    (node,) = node_pod(rendered({"options": options}))["containers"]
    environ = environ_of(node, "runstate-0")
    assert environ["RUNSTATE_NODE_LOG_KEPT_ENTRIES"] == "1000000"
    assert environ["RUNSTATE_NODE_ELECTION_TIMEOUT_MS"] == "500,1000"
    assert environ["RUNSTATE_NODE_LOCAL"] == "true"


def test_job_name_changes_only_with_its_spec() -> None:
    """A Job is immutable, so a changed Job needs a new name. An unchanged Job must not run again."""

    def job(values: dict[str, Any]) -> str:
        (name,) = (name for name in rendered(values) if name.startswith("Job/"))
        return name

    assert job({}) == job({"antiAffinity": "preferred"}) != job({"image": {"tag": "9.9.9"}})


def test_common_values_apply_to_node_and_job_pods() -> None:
    manifests = rendered(ALL_OTHERWISE)
    for pod in (node_pod(manifests), *job_pods(manifests)):
        (container,) = pod["containers"]
        environ = environ_of(container, "runstate-0")
        assert (pod["imagePullSecrets"], pod["priorityClassName"]) == ([{"name": "registry"}], "high")
        assert f"ServiceAccount/{pod['serviceAccountName']}" in manifests
        assert (pod["volumes"][-1]["name"], container["volumeMounts"][-1]["mountPath"]) == ("metrics", "/etc/metrics")
        assert environ["TZ"] == "UTC"
        assert (environ["RUNSTATE_NODE_LISTEN"], environ["RUNSTATE_NODE_PEER_LISTEN"]) == ("[::]:7070", "[::]:7080")
    assert all(manifest["metadata"]["labels"]["team"] == "agents" for manifest in manifests.values())
    nodes = manifests["StatefulSet/runstate"]["spec"]
    metadata = nodes["template"]["metadata"]
    assert metadata["labels"].items() >= {"tier": "state", **nodes["selector"]["matchLabels"]}.items()
    assert metadata["annotations"]["prometheus.io/scheme"] == "https"
    assert node_pod(manifests)["topologySpreadConstraints"][0]["labelSelector"] == nodes["selector"]
    assert [one["name"] for one in node_pod(rendered(ALL_OTHERWISE | RESTORE))["initContainers"]] == [
        "download",
        "restore",
    ]


@pytest.mark.parametrize(
    ("resources", "memory"),
    [({}, "4Gi"), ({"limits": {"memory": "2Gi"}}, "2Gi"), ({"requests": {"memory": "1Gi"}}, "1Gi")],
)
def test_the_memory_request_defaults_to_the_limit(resources: dict[str, Any], memory: str) -> None:
    (node,) = node_pod(rendered({"resources": resources}))["containers"]
    assert node["resources"]["requests"] == {"cpu": "500m", "memory": memory}


# ------------------------------------------------------------------ upgrades


@pytest.mark.parametrize("values", [{}, ALL_OTHERWISE | RESTORE | {"storage": {}}], ids=["defaults", "customized"])
def test_a_release_of_the_first_chart_can_be_upgraded(values: dict[str, Any], tmp_path: Path) -> None:
    folder = shutil.copytree(CHART, tmp_path / "chart")
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    (folder / "values.yaml").write_text(json.dumps({name: defaults[name] for name in FIRST_VALUES}))
    assert len(job_pods(rendered(values, 1, folder))) == ("restore" not in values)
    spec = rendered(values, 2, folder)["StatefulSet/runstate"]["spec"]
    labels = {"name": "runstate", "instance": "runstate", "component": "node"}
    volume = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "20Gi"}}}
    assert {
        name: spec[name] for name in spec.keys() - {"replicas", "template", "minReadySeconds", "updateStrategy"}
    } == {
        "serviceName": "runstate-nodes",
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {f"app.kubernetes.io/{name}": value for name, value in labels.items()}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": volume}],
    }


def upgraded(tmp_path: Path, values: dict[str, Any], ready: str, jobs: list[Spec] | None = None) -> dict[str, Spec]:
    """Render revision 2 with `lookup` answered from a table. `ready` has "+" or "-" for each pod."""
    found: dict[str, Spec] = {
        "Job/": {"items": jobs or []},
        "StatefulSet/runstate": {"spec": {"replicas": len(ready)}, "status": {"readyReplicas": ready.count("+")}},
    }
    for pod, state in zip(NAMES, ready, strict=False):
        found[f"Pod/{pod}"] = {"status": {"conditions": [{"type": "Ready", "status": str(state == "+")}]}}
    folder = shutil.copytree(CHART, tmp_path / "chart", dirs_exist_ok=True)
    template = folder / "templates/_upgrade.tpl"
    lookup = r'lookup "[\w/]+" "(\w+)" \$?\.Release\.Namespace ("")?(\.Release\.Name)?(\(printf .*? 1\)\))?'
    template.write_text(re.sub(lookup, r'get $.Values.global (print "\1/" \2\3\4)', template.read_text()))
    return rendered(values | {"global": found}, 2, folder)


@pytest.mark.parametrize(
    ("ready", "nodes"),
    [("+++", 3), ("++-", 3), ("---", 3), ("-++++", 5), ("+", 3), ("+++", 5), ("+++--", 5), ("+++--", 3), ("+--", 1)],
)
def test_an_upgrade_that_keeps_the_quorum_is_allowed(ready: str, nodes: int, tmp_path: Path) -> None:
    assert upgraded(tmp_path, {"nodes": nodes}, ready)["StatefulSet/runstate"]["spec"]["replicas"] == nodes


@pytest.mark.parametrize(
    ("ready", "nodes", "reason"),
    [
        ("-++", 3, "only 2 of 3 pods are ready"),
        ("--+++", 5, "only 3 of 5 pods are ready"),
        ("+++", 1, "`runstate member remove` for runstate-1 and each later pod"),
        ("++++-", 3, "`runstate member remove` for runstate-3 and each later pod"),
    ],
)
def test_an_upgrade_that_loses_the_quorum_must_be_forced(ready: str, nodes: int, reason: str, tmp_path: Path) -> None:
    with pytest.raises(helm.HelmError, match=f"{reason}.*--set forceRevision=2"):
        upgraded(tmp_path, {"nodes": nodes, "forceRevision": 1}, ready)
    assert upgraded(tmp_path, {"nodes": nodes, "forceRevision": 2}, ready)


@pytest.mark.parametrize(
    ("value", "strategy"),
    [
        ({"type": "OnDelete"}, {"type": "OnDelete", "rollingUpdate": None}),
        ({"partition": 3}, {"type": "RollingUpdate", "rollingUpdate": {"partition": 3}}),
    ],
)
def test_an_upgrade_that_restarts_no_pod_needs_no_spare_voter(value: Spec, strategy: Spec, tmp_path: Path) -> None:
    manifests = upgraded(tmp_path, {"updateStrategy": value}, "-++")
    assert manifests["StatefulSet/runstate"]["spec"]["updateStrategy"] == strategy


def test_the_default_strategy_has_a_partition() -> None:
    strategy = rendered({})["StatefulSet/runstate"]["spec"]["updateStrategy"]
    assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}


def test_only_an_unfinished_installation_has_a_bootstrap_job(tmp_path: Path) -> None:
    (job,) = (manifest for name, manifest in rendered({}).items() if name.startswith("Job/"))
    foreign = json.loads(json.dumps(job).replace('instance": "runstate', 'instance": "other'))
    assert job_pods(upgraded(tmp_path, {}, "---", [job | {"status": {"failed": 3}}]))
    assert not job_pods(upgraded(tmp_path, {}, "---", [job | {"status": {"succeeded": 1}}, foreign]))
    assert not job_pods(upgraded(tmp_path, {}, "---"))
    assert not job_pods(rendered({"bootstrap": {"enabled": False}}))
    assert not job_pods(rendered(RESTORE))


# ------------------------------------------------------------------ the pods as processes


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    with closing(Pods(tmp_path)) as running:
        yield running


def install(pods: Pods, nodes: int, *flags: str) -> None:
    manifests = rendered({"options": SMALL_DISK, "nodes": nodes})
    (job,) = job_pods(manifests)
    job["containers"][0]["args"] += flags
    for pod in NAMES[:nodes]:
        pods.start(pod, node_pod(manifests))
    first = pods.run_job(job)
    assert first.status == 0, first.err
    for pod in NAMES[:nodes]:
        pods.wait(pod)


def operate(pods: Pods, command: str) -> None:
    ran = pods.exec("runstate-0", f"{command} {KEY}")
    assert ran.status == 0, ran.err


def spaces(pods: Pods, pod: str) -> set[str]:
    listed = call(pods.url(pod), "GET", "/admin/v1/spaces", key=OPERATOR_KEY)
    assert listed.status == 200, listed.body
    return {space["name"] for space in listed.body["spaces"]}


def test_pods_form_a_cluster_and_bootstrap_is_idempotent(pods: Pods) -> None:
    install(pods, 3)
    (job,) = job_pods(rendered({"options": SMALL_DISK}))
    cluster_id = call(pods.url(NAMES[0]), "GET", "/admin/v1/cluster", key=OPERATOR_KEY).body["clusterId"]
    assert pods.run_job(job).out.startswith(f"cluster {cluster_id} ")


@pytest.mark.timeout(600)
def test_a_backup_is_restored_once_although_the_value_stays_set(pods: Pods, tmp_path: Path) -> None:
    first, *others = NAMES[:3]
    install(pods, 1, "--quiet-period", "0")
    operate(pods, "space create before")
    operate(pods, f"backup {tmp_path}/taken")
    pods.stop(first)
    shutil.rmtree(pods.volume(first))

    spec = node_pod(rendered({"options": SMALL_DISK} | RESTORE))
    pods.start(first, spec)
    pods.wait_for_log(first, "restore.backup, runstate-1 at ")
    shutil.copy(tmp_path / "taken", pods.volume(first) / "restore.backup")
    pods.wait_for_log(first, "waiting for runstate-1 at ")  # a node that is down may have data
    for pod in others:
        pods.start(pod, spec)
    for pod in NAMES[:3]:
        pods.wait(pod)
    operate(pods, "space create after")

    pods.stop(first)
    pods.start(first, spec)
    pods.wait(first)
    assert spaces(pods, first) == {"before", "after"}

    # The first pod loses its data while the backup is still there. It must join the cluster, not create another.
    pods.stop(first)
    shutil.rmtree(pods.volume(first) / "data")
    pods.start(first, spec)
    pods.wait(first, "learner")
    assert spaces(pods, first) == {"before", "after"}
    operate(pods, f"node admit {first}")
    pods.wait(first)


@pytest.mark.timeout(600)
def test_a_release_grows_and_shrinks(pods: Pods) -> None:
    """Follow "Grow and shrink" in DEPLOYING.md. Each change of `nodes` restarts the first pod."""
    first, *added = NAMES[:3]

    def restart_first(nodes: int) -> None:
        pods.stop(first)
        pods.start(first, node_pod(rendered({"options": SMALL_DISK, "nodes": nodes}, revision=2)))
        pods.wait(first)

    install(pods, 1, "--quiet-period", "0")
    operate(pods, "space create kept")
    for pod in added:
        pods.start(pod, node_pod(rendered({"options": SMALL_DISK}, revision=2)))
    for pod in added:
        pods.wait_for_log(pod, "has no WAL yet")
        assert not pods.readiness(pod).get("ready")
        operate(pods, f"member add {pod} {pod}.{DOMAIN}:7080 --wait 5m")
        pods.wait(pod)
    restart_first(3)
    assert spaces(pods, added[-1]) == {"kept"}

    for pod in reversed(added):
        operate(pods, f"member remove {pod}")
    for pod in added:
        pods.stop(pod)
    restart_first(1)
    assert spaces(pods, first) == {"kept"}
