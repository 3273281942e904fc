"""The transport follows the member list, and exchanges it with nodes that are not connected."""

from contextlib import asynccontextmanager

import pytest

from chaos.harness.ports import free_addresses
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.member_exchange import members_frame, read_members
from runstate_cluster.transport.requests import RequestRefused, request
from tests.cluster.support.certificates import Authority
from tests.cluster.support.loops import AsyncioLoop, run, until
from tests.cluster.transport.test_peers import Member, named

OLD = MemberList(5, {"n1": "", "n2": ""})
NEW = MemberList(9, {"n1": "", "n2": "", "n3": "127.0.0.1:9"})


class Lists:
    """Implements `MemberListPort`."""

    def __init__(self, own, has_leader=False):
        self.own, self.has_leader, self.received = own, has_leader, []

    def newest(self):
        return self.own

    def receive(self, members):
        self.received.append(members)


@asynccontextmanager
async def running(*members):
    for member in members:
        await member.transport.start()
    try:
        yield
        assert not any(member.ended for member in members)
    finally:
        for member in members:
            await member.transport.close()


def test_connects_to_an_added_member_and_disconnects_a_removed_one():
    async def work():
        addresses = named(3)
        one, three = Member("n1", addresses), Member("n3", {"n3": addresses["n3"]})
        async with running(one, three):
            three.transport.set_members({"n1": addresses["n1"], "n3": ""})
            await until(lambda: one.connected("n3") and three.connected("n1"))
            three.transport.set_members({"n3": ""})
            await until(lambda: not one.connected("n3"))
            assert three.events == ["+n1", "-n1"]

    run(AsyncioLoop, work())


@pytest.mark.parametrize("outdated", ["configured", "replicated"])
def test_finds_a_member_if_one_of_its_two_addresses_is_outdated(outdated):
    async def work():
        addresses, (unused,) = named(2), free_addresses(1)
        known = {"configured": addresses["n1"], "replicated": addresses["n1"], outdated: unused}
        one, two = Member("n1", addresses), Member("n2", {**addresses, "n1": known["configured"]})
        two.transport.set_members({"n1": known["replicated"], "n2": ""})
        async with running(one, two):
            await until(lambda: two.connected("n1"))
            assert two.transport.address_of("n1") == addresses["n1"]

    run(AsyncioLoop, work())


def test_does_not_use_a_replicated_address_that_would_expose_plaintext(caplog):
    transport = Member("n2", {"n2": "127.0.0.1:9"}).transport
    transport.set_members({"n1": "n1.invalid:7080", "n2": ""})
    assert transport.address_of("n1") is None
    assert "is not loopback: set tls_ca" in caplog.text


@pytest.mark.parametrize(("has_leader", "received"), [(False, [NEW]), (True, [])])
def test_takes_the_list_of_an_unknown_node_only_without_a_leader(has_leader, received):
    async def work():
        addresses = named(3)
        stale, unknown = Member("n1", {"n1": addresses["n1"]}), Member("n3", addresses)
        stale.transport.member_lists = stale_lists = Lists(OLD, has_leader)
        unknown.transport.member_lists = unknown_lists = Lists(NEW)
        async with running(stale, unknown):
            unknown.transport.exchange_members("n1")
            await until(lambda: unknown_lists.received)
        assert (stale_lists.received, unknown_lists.received) == (received, [OLD])

    run(AsyncioLoop, work())


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (members_frame("cluster-b", "n3", NEW), "is not of cluster cluster-a"),
        (members_frame("cluster-a", "n2", NEW), "claims to be n2, but its certificate"),
        (members_frame("cluster-a", "n3", MemberList(9, {})), "malformed member list"),
        (members_frame("cluster-a", "n3", MemberList(9, {"../n1": ""})), "malformed member list"),
        (["members", "cluster-a", "n3"], "malformed member list"),
    ],
)
def test_rejects_a_foreign_or_malformed_list(tmp_path, frame, reason):
    authority = Authority(tmp_path)
    of = {name: PeerCertificates(name, authority.certificate, *authority.sign(name)) for name in ("n1", "n3")}

    async def work():
        addresses = named(1)
        one = Member("n1", addresses, certificates=of["n1"])
        one.transport.member_lists = lists = Lists(OLD)
        async with running(one):
            with pytest.raises(RequestRefused, match=reason):
                await request("n1", addresses["n1"], of["n3"].client, frame, 30)
            assert lists.received == []
            valid = await request("n1", addresses["n1"], of["n3"].client, members_frame("cluster-a", "n3", NEW), 30)
            assert (read_members(valid, "cluster-a"), lists.received) == (("n1", OLD), [NEW])

    run(AsyncioLoop, work())
