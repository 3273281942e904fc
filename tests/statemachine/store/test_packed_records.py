"""Packed records round-trip with equal values and types."""

from __future__ import annotations

import msgspec
import pytest
from msgspec import UNSET, UnsetType

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import SUCCEEDED
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.packed_records import PackedRecords, Packing
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.state import snapshot


def new_mailbox(driver: Driver) -> str:
    return str(driver.do("mailboxes.create", name="jobs")["id"])


class Inner(Record, frozen=True):
    name: str
    places: tuple[int, ...]


class Outer(Record, frozen=True):
    id: str
    one: Inner
    maybe: Inner | None = None
    several: tuple[Inner, ...] = ()
    data: bytes = b""
    count: int | None = None


FULL = Outer("a", Inner("x", (1, 2)), Inner("y", ()), (Inner("z", (3,)),), b"\xff", 1 << 63)


@pytest.mark.parametrize("record", [FULL, Outer("b", Inner("", ()))])
def test_packed_record_round_trips_and_is_smaller(record: Outer) -> None:
    packing = Packing(Outer, settled=bool)
    packed = packing.pack(record)
    assert packing.unpack(packed) == record
    assert len(packed) < len(msgspec.msgpack.encode(record))


class LaterInner(Record, frozen=True):
    name: str
    size: int | UnsetType = UNSET


class Later(Record, frozen=True):
    """The record as a later release defines it. See "Changing what apply does" in statemachine/DESIGN.md."""

    id: str
    inner: LaterInner
    colour: str | UnsetType = UNSET


@pytest.mark.parametrize("record", [Later("a", LaterInner("x")), Later("a", LaterInner("x", 3), "red")])
def test_unset_fields_stay_unset(record: Later) -> None:
    packing = Packing(Later, settled=bool)
    assert packing.unpack(packing.pack(record)) == record


def test_only_finished_records_are_packed_and_reads_unpack_them() -> None:
    packing = Packing(Outer, settled=lambda outer: outer.count == 0)
    records = PackedRecords(packing)
    alive, over = FULL, msgspec.structs.replace(FULL, id="b", count=0)
    records["a"], records["b"] = packing.stored_form(alive), packing.stored_form(over)
    assert [type(kept) for kept in dict.values(records)] == [Outer, bytes]
    assert records["a"] is records.get("a") is alive
    assert records["b"] == records.get("b") == over
    assert records.get("c") is None
    with pytest.raises(KeyError):
        records["c"]


def test_a_record_that_cannot_be_packed_changes_nothing(driver: Driver) -> None:
    """An example is an integer of more than 64 bits. The indexes must be unchanged when packing fails."""
    driver.do("tasks.submit", task_key="k", scope_id=driver.do("scopes.create")["id"], mailbox_id=new_mailbox(driver))
    store = driver.first.store
    (task,) = store.rows(MESSAGES).all()
    before = snapshot(store)
    with pytest.raises(OverflowError):
        store.rows(MESSAGES).put(msgspec.structs.replace(task, state=SUCCEEDED, ended_at_ms=1 << 70))
    assert snapshot(store) == before


def test_finished_task_is_packed_and_still_readable(driver: Driver) -> None:
    place = {"scope_id": driver.do("scopes.create")["id"], "mailbox_id": new_mailbox(driver)}
    task = driver.do("tasks.submit", task_key="k", **place)["taskId"]
    held = driver.do("tasks.admit", holder="ann", holder_session="s1", **place)
    rows = driver.first.store.rows(MESSAGES)
    (kept,) = dict.values(rows._records)
    assert isinstance(kept, Record)
    given = {"message_id": held["messageId"], "token": held["token"], "result": {"payload": {"n": 1}}}
    driver.do("messages.complete", **given)
    (kept,) = dict.values(rows._records)
    assert isinstance(kept, bytes)
    told = driver.ask("tasks.get", task_id=task)
    assert (told["state"], told["taskKey"]) == ("SUCCEEDED", "k")
    assert driver.do("messages.complete", **given).status == 200, "a repeat"
