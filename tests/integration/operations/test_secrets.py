"""Secrets never leak: each kind is used correctly and incorrectly, and all output is then searched for it.

All traffic here uses TLS, so this file also tests the released clients over HTTPS with a private CA.
"""

import json
import os
import secrets
import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from chaos.harness.cli import run
from chaos.harness.cluster import OPERATOR_KEY, Cluster, Space
from chaos.harness.http import call
from tests.clients.program import ClientProgram
from tests.clients.released import OURS
from tests.cluster.support.certificates import Authority

pytestmark = pytest.mark.slow

METRICS_KEY = "rsmk_of-the-search-for-secrets"
PAYLOAD = "payload-that-no-log-may-have"
GUESSED = "rsk_guessed-" + secrets.token_hex(8)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("secrets")
    members = Authority(folder / "members")
    trusted, options = Authority.for_clients(folder / "clients")
    (folder / "metrics.key").write_text(METRICS_KEY)
    options |= {"metrics_key_file": str(folder / "metrics.key"), "log_level": "debug"}
    with pytest.MonkeyPatch.context() as environ, Cluster(folder / "cluster", options=options) as made:
        environ.setenv("SSL_CERT_FILE", str(trusted))  # for this process and the programs that it starts
        for node in made.nodes:
            node.by_fork = False  # the test also searches command lines
            signed = members.sign(node.id)
            made.configure(
                node,
                tls_ca=str(members.certificate),
                tls_certificate=str(signed[0]),
                tls_key=str(signed[1]),
            )
        yield made.start()


@pytest.fixture(scope="module")
def space(cluster: Cluster) -> Space:
    return cluster.space()


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0", "0.3.0", OURS])
def test_clients_work_over_https_with_a_private_ca(
    cluster: Cluster, space: Space, tmp_path: Path, version: str
) -> None:
    first, second, _ = cluster.nodes
    trusted = {"SSL_CERT_FILE": os.environ["SSL_CERT_FILE"]}
    if version == OURS:
        trusted = {"RUNSTATE_CA_FILE": os.environ["SSL_CERT_FILE"]}
    if version == "0.3.0":
        done = tmp_path / "done"
        script: tuple[object, ...] = ("once_many.py", space, first, tmp_path, 3, done, "seed")
    else:
        script = ("claim_life.py", space, first, tmp_path, first.url, second.url)
    with ClientProgram(version, *script, **trusted) as program:  # type: ignore[arg-type]
        program.finish()


def use(cluster: Cluster, space: Space, folder: Path) -> tuple[dict[str, str], list[str]]:
    """Use every kind of secret. Return the secrets by kind, and the responses that must not contain them."""
    first, second, third = cluster.nodes
    said: list[str] = []

    def refused(node: Any, method: str, path: str, body: object = None, key: str | None = None) -> None:
        reply = call(node.url, method, path, body, key=key)
        assert reply.status >= 400, reply
        said.append(json.dumps(reply.body) + str(reply.headers))

    scope = space.do(first, "PUT", "/runs/secret", {})["id"]
    me = {"scopeId": scope, "holder": "me", "holderSession": "s"}
    claim = space.do(second, "POST", "/claims", {**me, "key": "k"})["token"]
    once = space.do(third, "POST", "/once/acquire", {**me, "key": "w"})["token"]
    box = space.do(first, "POST", "/mailboxes", {"name": "box"})["id"]
    space.do(first, "POST", f"/mailboxes/{box}/messages", {"scopeId": scope, "payload": {"text": PAYLOAD}})
    delivery = space.do(second, "POST", f"/mailboxes/{box}/recv", me)["token"]
    pool = space.do(first, "POST", "/permits", {"name": "pool", "units": 1})["id"]
    grant = space.do(first, "POST", f"/permits/{pool}/acquire", me)["token"]
    made = space.do(second, "POST", "/keys", {"name": "rotated", "permissions": ["work"]})
    rotated = space.do(third, "POST", f"/keys/{made['id']}/rotate", {"overlapSeconds": 60})

    refused(first, "GET", space.path("/scopes"), key=GUESSED)
    refused(second, "GET", "/admin/v1/spaces", key=space.key)
    refused(third, "GET", space.path("/scopes"), key=OPERATOR_KEY)
    refused(first, "POST", space.path("/claims/k/renew"), {"token": claim + "x"}, key=space.key)
    refused(first, "POST", space.path("/claims/other/renew"), {"token": once}, key=space.key)
    refused(first, "POST", space.path("/tasks"), {"input": PAYLOAD, "unheard": PAYLOAD}, key=space.key)
    refused(first, "GET", space.path(f"/scopes?limit={PAYLOAD}"), key=space.key)
    refused(first, "GET", "/metrics", key=GUESSED)
    refused(second, "GET", "/healthz", key="x" * 20_000)
    refused(first, "POST", space.path("/keys"), {"hash": GUESSED}, key=space.key)
    failed = {"scopeId": scope, "key": "w", "token": once, "error": "e", "maxAttempts": 1}
    space.do(first, "POST", "/once/fail", failed)
    space.do(first, "POST", "/claims/k/release", {"token": claim})

    environ = {"RUNSTATE_CA_FILE": os.environ["SSL_CERT_FILE"], "RUNSTATE_ENDPOINTS": ",".join(cluster.urls)}
    key = {"RUNSTATE_API_KEY": space.key, "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY, "RUNSTATE_SPACE_ID": space.id}
    for arguments in (["status"], ["key", "list"], ["runs"], ["holders"], ["events"], ["explain", scope]):
        ran = run(folder, *arguments, environ=environ | key)
        assert ran.status == 0, ran
        said += [ran.out, ran.err]

    keys = {"an API key": space.key, "a key that was replaced": made["key"], "its successor": rotated["key"]}
    keys |= {"the operator key": OPERATOR_KEY, "the metrics key": METRICS_KEY, "a guess": GUESSED}
    tokens = {"a claim's token": claim, "a once token": once, "a delivery's token": delivery, "a grant's token": grant}
    return keys | tokens, said


def leaks(outputs: Mapping[Any, bytes], used: dict[str, str]) -> dict[Any, list[str]]:
    """Return which secrets appear in which places."""
    found = {
        where: [what for what, secret in used.items() if secret.encode() in text] for where, text in outputs.items()
    }
    return {where: what for where, what in found.items() if what}


def test_secrets_never_appear_in_output_or_files(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    used, said = use(cluster, space, tmp_path)
    told = {**used, "a payload": PAYLOAD}
    page = ""
    for node in cluster.nodes:
        asked = Request(f"{node.url}/metrics", headers={"Authorization": f"Bearer {METRICS_KEY}"})
        with urlopen(asked, timeout=20, context=ssl.create_default_context()) as answer:
            page += answer.read().decode()
    assert "runstate_https_certificate_expires_seconds" in page
    events = json.dumps(space.do(cluster.nodes[0], "GET", "/events?limit=1000"))
    audit = json.dumps(cluster.nodes[0].operator_call("GET", "/audit?limit=1000").body)
    assert "claim.acquired" in events
    assert "keys.rotate" in audit
    outputs = {"an answer or a command": "".join(said), "/metrics": page, "the events": events, "the audit": audit}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            outputs[f"the command line of {process.name}"] = (process / "cmdline").read_text(errors="replace")
        except OSError:
            continue

    cluster.stop()
    for node in cluster.nodes:
        outputs[f"the log of {node.id}"] = node.program.log_path.read_text(errors="replace")
    assert "runs.join" in outputs["the log of n1"], "this log level must include every request"
    assert leaks({where: text.encode() for where, text in outputs.items()}, told) == {}

    # Tokens and payloads are part of the state. API keys are stored only as hashes.
    files = [path for node in cluster.nodes for path in node.data.rglob("*") if path.is_file()]
    files += [path for path in cluster.archive.rglob("*") if path.is_file()]
    kept = {path: path.read_bytes() for path in files}
    assert any(PAYLOAD.encode() in content for content in kept.values()), "the search must find values that are present"
    keys = {what: secret for what, secret in used.items() if "token" not in what}
    assert leaks(kept, keys) == {}
