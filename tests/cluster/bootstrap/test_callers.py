"""Calls from a running cluster stop a bootstrap or a restore on a node that has lost its disk."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest
import uvloop

from chaos.harness.cli import run
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.node import restore_guard
from runstate_cluster.bootstrap import genesis
from runstate_cluster.bootstrap.callers import QUIET_SECONDS
from runstate_cluster.bootstrap.genesis import BootstrapError, bootstrap
from runstate_cluster.bootstrap.protocol import deliver_genesis
from runstate_cluster.replica.members.peer_set import EXCHANGE_S
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.handshake import PROTOCOL, PeerInfo, hello_frame
from runstate_cluster.transport.member_exchange import members_frame
from runstate_cluster.transport.peers import DIAL_SECONDS, EXCHANGE_SECONDS, REDIAL_SECONDS
from runstate_cluster.transport.requests import RequestError, RequestRefused, request
from tests.cluster.bootstrap.test_genesis import nodes
from tests.cluster.support.certificates import Authority

pytestmark = pytest.mark.slow

CALLS = {
    "member list": members_frame("old", "n9", MemberList(9, {"n1": "", "n3": "", "n9": ""})),
    "handshake": hello_frame(PeerInfo(PROTOCOL, "old", "n9", 1, 1, 1, "", None)),
}
CALLED = "was called by n9, a member of the running cluster old"
LONG = 20  # a quiet period that only a call can end within a test
any_call = pytest.mark.parametrize("call", CALLS)
with_and_without_tls = pytest.mark.parametrize("tls", [False, True], ids=["plaintext", "tls"])


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(genesis, "_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(restore_guard, "RETRY_SECONDS", 0.01)


def certificates(authority, name):
    return PeerCertificates(name, authority.certificate, *authority.sign(name))


@asynccontextmanager
async def survivor(cluster, name, call="member list", context=None, after_seconds=0.0):
    """Call a node until it responds, as a member that is not in its `peers` would."""

    async def keep_calling():
        await asyncio.sleep(after_seconds)
        while True:
            try:
                await request(name, cluster.peers[name], context, CALLS[call], 5)
            except RequestRefused as error:
                if "has no WAL yet" in str(error):
                    return
            except RequestError:
                pass
            await asyncio.sleep(0.01)

    task = asyncio.create_task(keep_calling())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        await asyncio.sleep(0.02)  # let the node's side of the last connection close


def test_quiet_period_outlasts_the_longest_pause_between_calls():
    assert EXCHANGE_S + 1.5 * EXCHANGE_SECONDS < QUIET_SECONDS  # a lost attempt's second half, then a dead address
    assert 2 * (REDIAL_SECONDS[1] + DIAL_SECONDS) < QUIET_SECONDS  # dials alternate between two addresses


@any_call
@with_and_without_tls
def test_waiting_bootstrap_fails_when_a_survivor_calls_later(tmp_path, call, tls):
    authority = Authority(tmp_path / "certificates")
    own, other = (certificates(authority, name) if tls else None for name in ("n1", "n9"))

    async def work(one):
        one.wait(certificates=own)
        async with survivor(one, "n1", call, other and other.client, after_seconds=0.05):
            with pytest.raises(BootstrapError, match=f"n1 {CALLED}"):
                await bootstrap(one.peers, context=own and own.client, quiet_seconds=LONG)
        with pytest.raises(RequestRefused, match=CALLED):  # as from the command of an older release
            await deliver_genesis("n1", one.peers["n1"], own and own.client, one.entry(), 5)
        assert not one.directory("n1").has_wal

    nodes(uvloop.new_event_loop, tmp_path, work, 1)


def test_call_to_the_last_node_keeps_genesis_from_all_nodes(tmp_path):
    async def work(three):
        three.wait()
        async with survivor(three, "n3"):
            with pytest.raises(BootstrapError, match=f"n3 {CALLED}"):
                await bootstrap(three.peers, quiet_seconds=LONG)
        assert not any(three.directory(name).has_wal for name in three.peers)

    nodes(uvloop.new_event_loop, tmp_path, work)


@pytest.mark.parametrize("own_tls", [False, True], ids=["plaintext", "another CA"])
def test_survivor_with_other_tls_settings_blocks_bootstrap(tmp_path, monkeypatch, own_tls):
    monkeypatch.setattr(genesis, "_REQUEST_SECONDS", 0.4)
    own = certificates(Authority(tmp_path / "new"), "n1") if own_tls else None
    other = certificates(Authority(tmp_path / "old"), "n9")

    async def work(one):
        one.wait(certificates=own)
        async with survivor(one, "n1", context=other.client):
            with pytest.raises(BootstrapError, match=r"n1 .* receives peer connections that it cannot identify"):
                await bootstrap(one.peers, context=own and own.client, timeout_seconds=0.4, quiet_seconds=0.4)

    nodes(uvloop.new_event_loop, tmp_path, work, 1)


def test_bootstrap_proceeds_after_the_quiet_period(tmp_path):
    async def work(three):
        three.wait()
        began = asyncio.get_running_loop().time()
        cluster_id = await bootstrap(three.peers, quiet_seconds=0.1)
        assert asyncio.get_running_loop().time() - began >= 0.09
        assert {three.directory(name).cluster_id for name in three.peers} == {cluster_id}

    nodes(uvloop.new_event_loop, tmp_path, work)


@any_call
@with_and_without_tls
def test_restore_detects_a_survivor_on_the_peer_port(tmp_path, call, tls):
    authority = Authority(tmp_path / "certificates")
    files = dict(zip(("tls_certificate", "tls_key"), authority.sign("n1"), strict=True), tls_ca=authority.certificate)

    async def work(one):
        config = msgspec.structs.replace(one.config("n1"), **(files if tls else {}))
        async with survivor(one, "n1", call, certificates(authority, "n9").client if tls else None):
            assert await restore_guard._find_cluster(config, LONG, 0, __file__) == f"n1 {CALLED}"

    nodes(uvloop.new_event_loop, tmp_path, work, 1)


def test_plain_restore_ignores_stopped_peers_but_not_called_or_running_ones(tmp_path):
    async def work(three):
        config = three.config("n1")
        await asyncio.to_thread(restore_guard.require_no_cluster, config, 0.05)
        three.wait("n3")
        async with survivor(three, "n3"):
            with pytest.raises(CommandError, match=f"n3 {CALLED}, so a restore would create a second cluster"):
                await asyncio.to_thread(restore_guard.require_no_cluster, config, LONG)
        entry = three.entry()
        three.lose("n1")
        three.directory("n2").write_genesis(entry)
        async with three.running("n2"):
            with pytest.raises(CommandError, match="n2 already belongs to cluster cluster-a"):
                await asyncio.to_thread(restore_guard.require_no_cluster, config, LONG)

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_a_restore_that_cannot_listen_warns_and_fails_only_with_if_empty(tmp_path, caplog):
    async def work(one):
        one.wait()
        await genesis._query("n1", one.peers["n1"], None, asyncio.get_running_loop().time() + LONG)
        elsewhere = msgspec.structs.replace(one.config("n1"), data=tmp_path / "other")
        with pytest.raises(CommandError, match=r"failed to listen for peers.*--quiet-period 0"):
            await asyncio.to_thread(restore_guard.reason_to_skip, "backup", elsewhere, LONG, LONG)
        await asyncio.to_thread(restore_guard.require_no_cluster, elsewhere, 0.01)
        assert "goes undetected" in caplog.text

    nodes(uvloop.new_event_loop, tmp_path, work, 1)


@pytest.mark.parametrize(
    ("command", "status"), [(["bootstrap"], 70), (["restore", __file__], 70), (["restore", __file__, "--if-empty"], 0)]
)
def test_commands_listen_by_default(tmp_path, command, status):
    async def work(one):
        options = ["--id", "n1", "--listen", "127.0.0.1:1", "--peers", f"n1={one.peers['n1']}", "--data", "n1"]
        if command == ["bootstrap"]:
            one.wait()
        async with survivor(one, "n1", after_seconds=1):
            ran = await asyncio.to_thread(run, tmp_path, *command, *options)
        assert ran.status == status
        assert CALLED in ran.out + ran.err

    nodes(uvloop.new_event_loop, tmp_path, work, 1)
