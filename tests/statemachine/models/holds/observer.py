"""Apply entries to a driver, and compare the state machine with the reference model."""

from __future__ import annotations

import json
from collections import defaultdict
from decimal import Decimal
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.leasing.wait_queue import SIGNALED, WAITERS, WAITING, Waiter
from runstate_statemachine.primitives.pools.state import POOLS
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas.state import QUOTAS
from runstate_statemachine.runs.state import RUNS
from tests.statemachine.models.holds.reference import READY_MS, Client, Reference, Resource
from tests.statemachine.support.driver import Driver, Result

KEYS = (None, "acme", "initech")
BUSY_MAX = 25  # consecutive milliseconds in which something may be due


class Observer:
    """A driver whose entries are all checked.

    Attributes:
        ended_runs: The runs that were cancelled.
        purged_ms: The lease time at which each of them was purged.
    """

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.model = Reference(driver.wall_ms)
        self.ended_runs: set[str] = set()
        self.purged_ms: dict[str, int] = {}
        self._keys: dict[str, Resource] = {}  # by the ID of the key's record

    def rows(self, table: Any) -> Any:
        return self.driver.first.store.rows(table)

    def do(self, name: str, /, **arguments: Any) -> Result:
        return self.entry(self.driver.operation(name, **arguments))[0]

    def entry(self, *operations: bytes) -> list[Result]:
        """Apply an entry. Check that each client took all or nothing, and that it overtook no waiter."""
        model, before = self.model, {waiter.id: waiter for waiter in self.rows(WAITERS).all()}
        model.advance(self.driver.wall_ms)
        results = self.driver.apply(operations)
        for run in self.ended_runs:
            if run not in self.rows(RUNS):
                self.purged_ms.setdefault(run, self.driver.lease_ms)
        for record in [*self.rows(QUOTAS).all(), *self.rows(POOLS).all()]:
            if record.key is not UNSET:
                self._keys[record.id] = record.key.parent_id, record.key.name
        served = []
        for _, (_, type_, _, id_, _, payload) in self.driver.applied.events:
            facts = json.loads(payload)
            if facts.get("holder") not in model.clients:
                continue
            client, record_id = model.clients[facts["holder"]], facts.get("permitId", id_)
            model.replay(type_, self._resource(record_id), record_id, facts)
            if type_ == "waiter.joined":
                before.pop(id_, None)
            elif _passes_the_queue(client, type_):
                served.append((client, self._resource(record_id)))
        for client, resource in served:
            ahead = [w for w in self.queue(resource) if w.id in before and before[w.id].state == WAITING]
            assert all(model.clients[w.holder].arrival >= client.arrival for w in ahead), (client, ahead)
            if client.kind in ("hold", "task"):
                assert client.taken.keys() == client.needs.keys(), f"{client.name} took only a part"
            if client.kind == "hold":
                client.until_ms = self.driver.lease_ms + READY_MS
        for waiter in self.rows(WAITERS).all():
            model.clients[waiter.holder].excused |= waiter.state == WAITING and waiter.check_at_ms is not UNSET
        return results

    def _resource(self, record_id: str) -> Resource:
        return self._keys.get(record_id, (record_id, None))

    def _waiters(self, resource: Resource, state: str) -> list[Waiter]:
        return [w for w in self.rows(WAITERS).all() if self._resource(w.line) == resource and w.state == state]

    def queue(self, resource: Resource) -> list[Waiter]:
        """Return the waiters that a newer request must not overtake."""
        now_ms = self.driver.lease_ms
        return [w for w in self._waiters(resource, WAITING) if w.due_ms > now_ms and w.scope_id not in self.ended_runs]

    def blocked(self, client: Client, resource: Resource) -> bool:
        """Return whether the resource is short for this client, or an earlier client waits for it."""
        promised = sum(waiter.units for waiter in self._waiters(resource, SIGNALED))
        if client.needs[resource] > max(0, self.model.free(resource) - promised):
            return True
        return any(self.model.clients[waiter.holder].arrival < client.arrival for waiter in self.queue(resource))

    # ------------------------------------------------------------------ checks of a state in which nothing is due

    def settle(self) -> None:
        """Propose entries as a leader does until nothing is due, and then check the whole state."""
        driver = self.driver
        self.entry()
        for _ in range(BUSY_MAX):
            if not driver.first.is_due(driver.lease_ms + 1, driver.wall_ms + 1):
                break
            if not driver.first.is_due(driver.lease_ms, driver.wall_ms):
                driver.advance(1)
            self.entry()
        else:
            raise AssertionError("something is due again and again")
        waiters = defaultdict(list)
        for waiter in sorted(self.rows(WAITERS).all(), key=lambda waiter: waiter.place):
            waiters[waiter.holder].append(waiter)
        for client in self.model.clients.values():
            self._check_wait(client, waiters[client.name])
            if client.kind == "hold" and client.taken:
                self._check_hold(client)
        self._check_views()

    def _check_wait(self, client: Client, waiters: list[Waiter]) -> None:
        waits = client.waiting is not None and not client.taken and client.run not in self.ended_runs
        if not waiters:
            lost = client.kind == "hold" and waits and client.until_ms > self.driver.lease_ms and not client.excused
            assert not lost, f"{client.name} lost its position"
            return
        assert waits, f"{client.name} left a waiter behind"
        last = waiters[-1]
        if last.state != WAITING or last.check_at_ms is not UNSET:
            return
        resource = self._resource(last.line)
        assert self.blocked(client, resource), f"{client.name} was not woken by {resource}"
        budget = self.model.budgets.get(resource[0])
        if budget is not None and min(waiter.place for waiter in self.queue(resource)) == last.place:
            assert client.needs[resource] <= budget.limit - budget.spent, f"{client.name} waits for money that is spent"

    def _check_hold(self, client: Client) -> None:
        model = self.model
        if client.used is None and client.until_ms > self.driver.lease_ms and client.run in self.rows(RUNS):
            assert client.open == client.needs.keys() - client.rates.keys(), f"{client.name} lost resources early"
            return
        assert not client.open, f"{client.name} left a grant or a reservation behind"
        for resource in client.needs:
            if resource[0] in model.budgets and resource[0] not in model.deleted:
                assert client.charged.get(resource, (0, 0))[0] == client.cost(resource), client
        for resource, rate in client.rates.items():
            units = client.needs[resource]
            used = client.used[resource] if client.used is not None else units if client.received else 0
            counted = client.taken[resource][1] in self.rows(QUOTAS)
            counted = counted and replace(model.rates[resource[0]], limit=rate.limit) == rate
            if resource[0] not in model.deleted and (used > units or (used < units and counted)):
                assert resource in client.corrected, f"the units of {client.name} were not corrected"
            if used != units:
                client.corrected.add(resource)  # settings may change back, but no correction may come later

    def _check_views(self) -> None:
        model, ask = self.model, self.driver.ask
        for key in KEYS:
            for id_ in model.rates.keys() - model.deleted:
                view, rate = ask("allowances.get", allowance_id=id_, key=key), model.rates[id_]
                assert (view["mode"], view["unitsLimit"]) == (rate.mode, rate.limit), view
                assert view["consumed"] == algorithms.used(rate, model.meters[id_, key], model.wall_ms), view
                assert bool(view["cooldownUntil"]) == (model.cooldowns_ms[id_, key] > model.wall_ms), view
            for id_ in model.sizes.keys() - model.deleted:
                view = ask("permits.get", permit_id=id_, key=key)
                assert (view["units"], view["unitsInUse"]) == (model.sizes[id_], model.held[id_, key]), view
        for id_ in model.budgets.keys() - model.deleted:
            view = ask("budgets.get", budget_id=id_)
            expected = model.budgets[id_].spent, model.held[id_, None]
            assert (Decimal(view["spent"]), Decimal(view["reserved"])) == expected, view


def _passes_the_queue(client: Client, type_: str) -> bool:
    """Return whether the event gives the client a resource in FIFO order. A plain reservation ignores the queue."""
    if type_ == "grant.acquired":
        return client.kind != "pool" or client.waiting is None
    if type_ == "budget.reserved":
        return client.kind != "budget"
    return type_ in ("allowance.consumed", "permit.waiter-signaled")
