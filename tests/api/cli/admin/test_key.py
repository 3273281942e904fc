"""`runstate key`, against real nodes."""

import json
from pathlib import Path

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from chaos.harness.http import call
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


@pytest.fixture
def space_id(shared_cluster: Cluster, tmp_path: Path) -> str:
    return run(tmp_path, "space", "create", "keys", *operator_flags(shared_cluster)).out.strip()


def test_a_key_works_until_it_is_revoked(shared_cluster: Cluster, tmp_path: Path, space_id: str) -> None:
    environ = {"RUNSTATE_SPACE_ID": space_id}
    made = run(tmp_path, "key", "create", "--name", "mine", *operator_flags(shared_cluster), environ=environ)
    assert made.status == 0
    secret = made.out.strip()
    key_id = made.err.split()[1].rstrip(",")
    assert made.err == f"id {key_id}, permissions read, resource_config, work; the secret will not be shown again\n"
    for url in shared_cluster.urls:
        assert call(url, "GET", "/v1/whoami", key=secret).body["keyId"] == key_id

    listed = run(tmp_path, "key", "list", *operator_flags(shared_cluster), environ=environ).out
    assert f"{key_id}  mine  read,resource_config,work" in listed
    assert secret not in listed

    revoked = run(tmp_path, "key", "revoke", key_id, "--space", space_id, *operator_flags(shared_cluster))
    assert (revoked.status, revoked.out) == (0, f"{key_id} revoked\n")
    for url in shared_cluster.urls:
        assert call(url, "GET", "/v1/whoami", key=secret).code == "UNAUTHENTICATED"
    again = run(tmp_path, "key", "revoke", key_id, "--space", space_id, *operator_flags(shared_cluster))
    assert (again.status, again.err.split(":")[1]) == (70, " NOT_FOUND")


def test_create_accepts_permissions_and_expiry(shared_cluster: Cluster, tmp_path: Path, space_id: str) -> None:
    flags = ("--permissions", "read,admin", "--expires-at", "2100-01-01T00:00:00Z", "--json", "--space", space_id)
    made = json.loads(run(tmp_path, "key", "create", *flags, *operator_flags(shared_cluster)).out)
    assert made["permissions"] == ["admin", "read"]
    assert made["expiresAt"] == "2100-01-01T00:00:00.000Z"
    assert made["key"]


def test_create_rejects_an_unknown_permission(shared_cluster: Cluster, tmp_path: Path, space_id: str) -> None:
    refused = run(
        tmp_path, "key", "create", "--permissions", "work,fly", "--space", space_id, *operator_flags(shared_cluster)
    )
    assert refused.status == 70
    assert "VALIDATION_FAILED" in refused.err
    assert "permissions" in refused.err


def test_missing_or_unknown_space_is_an_error(shared_cluster: Cluster, tmp_path: Path) -> None:
    unsaid = run(tmp_path, "key", "list", *operator_flags(shared_cluster))
    assert unsaid.status == 64
    assert unsaid.err.startswith("runstate: no space selected: pass --space or set RUNSTATE_SPACE_ID")
    unknown = run(tmp_path, "key", "list", "--space", "no/where", *operator_flags(shared_cluster))
    assert unknown.status == 70


def test_both_keys_work_during_the_rotation_overlap(shared_cluster: Cluster, tmp_path: Path, space_id: str) -> None:
    flags = ("--space", space_id, *operator_flags(shared_cluster))
    old = json.loads(run(tmp_path, "key", "create", "--json", *flags).out)
    made = run(tmp_path, "key", "rotate", old["id"], "--overlap", "600", *flags)
    assert made.status == 0, made
    assert f"the secret will not be shown again. {old['id']} expires at " in made.err
    for url in shared_cluster.urls:
        assert call(url, "GET", "/v1/whoami", key=made.out.strip()).status == 200
        assert "expiresAt" in call(url, "GET", "/v1/whoami", key=old["key"]).body
    at_once = run(tmp_path, "key", "rotate", old["id"], "--overlap", "0", *flags)
    assert at_once.status == 70
    assert "expiresAt: is required, because the key being rotated expires at" in at_once.err
