"""Random actions of clients and operators on two quotas, two pools and two budgets."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from random import Random
from typing import Any

import msgspec

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.leasing.wait_queue import WAITERS
from runstate_statemachine.primitives.budgets.reservations import RESERVATIONS
from runstate_statemachine.primitives.quotas.algorithms import Rate
from runstate_statemachine.schema.types import time_text
from tests.statemachine.models.holds.observer import KEYS, Observer
from tests.statemachine.models.holds.reference import DAY_MS, Budget, Client, Resource
from tests.statemachine.support.driver import Driver, Result

NAMES = {"quotas": ("rpm", "tpm"), "pools": ("slots", "gpus"), "budgets": ("usd", "team")}
FAMILIES = {"quotas": "allowance", "pools": "permit", "budgets": "budget"}
AMOUNTS = [Decimal(text) for text in ("0", "0.0004", "0.0304", "0.25", "0.4", "0.7")]
MODES = ("FIXED", "SLIDING", "TOKEN_BUCKET")


class Actions(Observer):
    """Each public method is one action. It checks the response, and tells the model what the client has asked for."""

    def __init__(self, driver: Driver, random: Random) -> None:
        super().__init__(driver)
        self.random = random
        self.leases_seconds = [1, 5, 30]
        self.runs = [self.do("scopes.create")["id"] for _ in range(3)]
        self.ids: dict[str, str] = {}  # the current resource of each name
        self._described: dict[str, tuple[str, str]] = {}  # the list and name of each resource
        for kind, names in NAMES.items():
            for name in names:
                self._create(kind, name)

    # ------------------------------------------------------------------ requests

    def acquire_hold(self, needs: dict[Resource, Any] | None = None, wait_seconds: int | None = None) -> Client:
        self.settle()
        client = self._client("hold", needs or self._needs(KEYS))
        seconds = self.random.choice([0, 5, 60, 60, 3_600]) if wait_seconds is None else wait_seconds
        client.until_ms = self.driver.lease_ms + seconds * 1000
        hopeless, blocked = self.model.hopeless(client), any(self.blocked(client, one) for one in client.needs)
        result = self.do(
            "holds.acquire",
            **self._identity(client),
            **self._patience(client, seconds),
            requirements=self._requirements(client),
            on_expiry="CHARGE" if client.charge_on_expiry else "RELEASE",
        )
        if hopeless:
            assert result.code in ("VALIDATION_FAILED", "INSUFFICIENT_BUDGET"), result
        elif blocked and not seconds:
            assert result.code == "CAPACITY_UNAVAILABLE", result
        else:
            assert result.status == (202 if blocked else 201), result
        self._note(client, result)
        return client

    def wait_for_quota(self) -> None:
        (id_, key), units = resource, _ = self._pick("quotas", KEYS), self.random.randint(1, 2)
        client = self._client("quota", {resource: units})
        given = {"allowance_id": id_, "key": key, "units": units, "scope_id": client.run, "holder": client.name}
        if self.random.randrange(3):
            self._note(client, self.do("allowances.wait", **given, ttl_seconds=20, wait_ms=30_000))
        else:
            self.do("allowances.consume", **given)

    def acquire_slots(self) -> None:
        (id_, key), units = resource, _ = self._pick("pools", KEYS), self.random.randint(1, 2)
        client = self._client("pool", {resource: units})
        given = self._identity(client) | self._patience(client, self.random.choice([0, 60, 60]))
        self._note(client, self.do("permits.acquire", permit_id=id_, key=key, units=units, **given))

    def reserve(self) -> None:
        resource, amount = self._pick("budgets"), self.random.choice(AMOUNTS[1:])
        client = self._client("budget", {resource: amount})
        result = self.do(
            "budgets.reserve",
            budget_id=resource[0],
            scope_id=client.run,
            holder=client.name,
            amount=str(amount),
            settle_by=time_text(self.driver.wall_ms + client.lease_seconds * 1000),
            on_expiry="CHARGE" if client.charge_on_expiry else "RELEASE",
        )
        self._note(client, result)

    def admit_task(self) -> None:
        client = self._client("task", {resource: amount or 1 for resource, amount in self._needs((None,)).items()})
        client.charge_on_expiry = False
        queue = self.do("mailboxes.create", name=client.name)["id"]
        task = {"task_key": client.name, "input": 1, "requirements": self._requirements(client)}
        submitted = self.do("tasks.submit", scope_id=client.run, mailbox_id=queue, **task)
        if not submitted.code and self.do("tasks.admit", mailbox_id=queue, **self._identity(client)).status == 204:
            self.do("tasks.cancel", task_id=submitted["taskId"])

    # ------------------------------------------------------------------ later steps of a client

    def resume(self, client: Client | None = None, *, leave: bool = False) -> None:
        """Do what the node of a waiting client does when it is woken, or when the request times out."""
        client = client or self._recent(lambda one: one.waiting is not None and one.kind != "quota")
        if client is None or client.waiting is None or client.kind == "quota":  # its waiter outlives the request
            return
        wait = OPERATIONS[client.waiting.name].wait
        assert wait is not None
        result = self.do(wait.take, raw=msgspec.json.encode(wait.resume(client.waiting.body, leave)))
        if client.kind == "hold" and result.code:
            live = client.until_ms > self.driver.lease_ms and client.run not in self.ended_runs
            assert leave or client.excused or not live, (client, result)
            client.until_ms = 0
        self._note(client, result)

    def leave(self) -> None:
        self.resume(leave=True)

    def renew(self) -> None:
        if client := self._recent(lambda one: one.kind == "hold" and one.received is not None):
            live = client.used is None and client.until_ms > self.driver.lease_ms and client.run not in self.ended_runs
            result = self.do("holds.renew", **_token(client), lease_seconds=client.lease_seconds)
            assert (result.status == 200) == live, (client, result)
            if live:
                client.until_ms = self.driver.lease_ms + client.lease_seconds * 1000

    def finish(self, client: Client | None = None, *, free: bool = False) -> None:
        """Report a client's usage, which is nothing if `free` is set. The lease may have expired long ago."""
        client = client or self._recent(lambda one: one.received is not None and one.used is None)
        if client is None or client.received is None or client.used is not None:
            return
        self.settle()
        client.used = {resource: 0 if free else self._usage(resource, client) for resource in client.needs}
        if client.kind == "pool":
            self.do("grants.release", grant_id=client.received["grantId"], token=client.received["token"])
        elif client.kind == "budget":
            ((resource, amount),) = client.used.items()
            given = {"budget_id": resource[0], "reservation_id": client.received["reservationId"], "work_key": "w"}
            self.do("budgets.settle", **given, amount=str(amount), final=True)
        elif client.kind == "hold":
            self._settle_hold(client, client.used)

    def _settle_hold(self, client: Client, used: dict[Resource, Any]) -> None:
        listed: dict[str, list[Any]] = {"quotas": [], "budgets": []}
        cooldown_ms = self.random.choice([None] * 6 + [1_500]) if any(used.values()) else None
        for resource, amount in used.items():
            kind, name = self._described[resource[0]]
            if kind == "quotas":
                listed[kind].append({"name": name, "units": amount, "cooldownMs": cooldown_ms})
            elif kind == "budgets" and amount != client.needs[resource]:
                listed[kind].append({"name": name, "amount": str(amount)})
        request = ("holds.settle", listed) if any(used.values()) else ("holds.release", {})
        first, retry = self.entry(*[self.driver.operation(request[0], **_token(client), **request[1])] * 2)
        assert (first.status, first.body) == (retry.status, retry.body)
        if first.code:
            assert self._may_be_purged(client), (client, first)
            client.used, client.kind = None, "forgotten"
        elif cooldown_ms:
            for resource in client.rates:
                if resource[0] not in self.model.deleted:
                    self.model.cool_down(resource, cooldown_ms)

    def _may_be_purged(self, client: Client) -> bool:
        """Return whether the hold, or a reservation of it whose budget still exists, can be gone."""
        assert client.received is not None
        budgets = [id_ for id_, _ in client.needs if id_ in self.model.budgets]
        kept = [id_ in self.rows(RESERVATIONS) for id_ in client.received["reservations"]]
        lost = not all(kept) and not self.model.deleted.issuperset(budgets)
        # The end of its run's retention period expires a hold early, and the hour starts then.
        expired_ms = min(client.until_ms, self.purged_ms.get(client.run, client.until_ms))
        return lost or expired_ms + 3_600_000 <= self.driver.lease_ms

    def withdraw(self) -> None:
        client = self._recent(lambda one: one.kind == "hold" and one.used is None and bool(one.waiting or one.received))
        if client is None:
            return
        self.settle()
        if client.received:
            client.used = dict.fromkeys(client.needs, 0)
        result = self.do("holds.withdraw", idempotency_key=client.name)
        assert not result.code or self._may_be_purged(client), (client, result)
        if result.code or result["holdId"] is None:
            assert client.used is None or client.until_ms <= self.driver.lease_ms or client.run in self.ended_runs
            client.used = None
        client.waiting = None
        if not client.received:
            client.until_ms = 0

    # ------------------------------------------------------------------ operators and clocks

    def change_limit(self) -> None:
        self.settle()  # checks the corrections that the present settings call for
        model, random, kind = self.model, self.random, self.random.choice(list(NAMES))
        id_, _ = self._pick(kind)
        if kind == "quotas":
            rate = self._rate()
            rate = random.choice([rate, msgspec.structs.replace(model.rates[id_], limit=rate.limit)])
            assert self.do("allowances.change", allowance_id=id_, **_settings(rate)).status == 200
            model.set_rate(id_, rate)
        elif kind == "pools":
            model.sizes[id_] = self.do("permits.resize", permit_id=id_, units=random.randint(1, 4))["units"]
        else:
            cents, daily = int(model.budgets[id_].spent * 100) + random.choice([30, 100, 150]), random.random() < 0.5
            terms = {"limit_minor": str(cents), "reset_every": "DAY" if daily else "NEVER"}
            if not self.do("budgets.change", budget_id=id_, **terms).code:
                model.budgets[id_].limit, model.budgets[id_].daily = Decimal(cents) / 100, daily
        model.excuse_the_hopeless()

    def cool_down(self) -> None:
        resource, seconds = self._pick("quotas", KEYS), self.random.choice([1, 5, 90])
        assert self.do("allowances.cool-down", allowance_id=resource[0], key=resource[1], seconds=seconds).status == 200
        self.model.cool_down(resource, seconds * 1000)

    def delete_and_create(self) -> None:
        kind = self.random.choice(list(NAMES))
        id_, _ = self._pick(kind)
        if not self.do(f"{FAMILIES[kind]}s.delete", **{f"{FAMILIES[kind]}_id": id_}).code:
            assert not any(self.model.held[id_, key] for key in KEYS)
            assert all(waiter.line != id_ for waiter in self.rows(WAITERS).all())
            self.model.deleted.add(id_)
            self.model.excuse_the_hopeless()
            self._create(*self._described[id_])

    def end_run(self) -> None:
        run = self.runs.pop(self.random.randrange(len(self.runs)))
        self.entry()
        self.ended_runs.add(run)
        assert self.do("scopes.cancel", scope_id=run).status == 200
        self.runs.append(self.do("scopes.create")["id"])

    def purge(self) -> None:
        assert self.do("purges.create", older_than_seconds=0).status == 201

    def pass_time(self) -> None:
        self.driver.advance(self.random.choice([1, 19, 250, 999, 1_000, 2_500, 5_000, 5_000]))

    def jump(self) -> None:
        """Let a long time pass, or move only one of the clocks."""
        ms = self.random.choice([10_000, 10_000, 31_000, 61_000, 61_000, 3_600_000, DAY_MS, 8 * DAY_MS])
        lease_ms, wall_ms = self.random.choice([(ms, ms), (0, ms), (ms, 0)])
        self.driver.lease_ms += lease_ms
        self.driver.wall_ms += wall_ms

    # ------------------------------------------------------------------ parts of requests

    def _create(self, kind: str, name: str) -> None:
        if kind == "quotas":
            rate = self._rate()
            id_ = self.do("allowances.create", name=name, **_settings(rate))["id"]
            self.model.rates[id_] = rate
        elif kind == "pools":
            id_ = self.do("permits.create", name=name, units=3)["id"]
            self.model.sizes[id_] = 3
        else:
            terms = {"currency": "USD", "scale": 2, "limit_minor": "100", "reset_every": "DAY"}
            id_ = self.do("budgets.create", name=name, **terms)["id"]
            self.model.budgets[id_] = Budget(Decimal(1), daily=True)
        self.ids[name], self._described[id_] = id_, (kind, name)

    def _rate(self) -> Rate:
        return Rate(self.random.choice(MODES), self.random.choice([2, 3, 5]), self.random.choice([5_000, 10_000]))

    def _pick(self, kind: str, keys: tuple[str | None, ...] = (None,)) -> Resource:
        return self.ids[self.random.choice(NAMES[kind])], self.random.choice([None, *keys])

    def _needs(self, keys: tuple[str | None, ...]) -> dict[Resource, Any]:
        every, random = [(kind, name) for kind, names in NAMES.items() for name in names], self.random
        needs: dict[Resource, Any] = {}
        for kind, name in random.sample(every, random.randint(1, 4)):
            if kind == "budgets":
                needs[self.ids[name], None] = random.choice(AMOUNTS)
            else:
                needs[self.ids[name], random.choice([None, *keys])] = random.choice([1, 1, 2, 2, 3])
        return needs

    def _usage(self, resource: Resource, client: Client) -> Any:
        if resource[0] in self.model.budgets:
            return self.random.choice([*AMOUNTS[:3] * 3, client.needs[resource], Decimal("0.45")])
        return self.random.choice([0, 1, client.needs[resource], 8])

    def _requirements(self, client: Client) -> dict[str, list[Any]]:
        listed: dict[str, list[Any]] = {kind: [] for kind in NAMES}
        for (id_, key), amount in client.needs.items():
            kind, name = self._described[id_]
            wanted = {"reserve": str(amount)} if kind == "budgets" else {"units": amount}
            listed[kind].append({"name": name, **wanted, **({"key": key} if key else {})})
        return listed

    def _client(self, kind: str, needs: dict[Resource, Any]) -> Client:
        arrival, random = len(self.model.clients), self.random
        client = Client(f"{kind}-{arrival}", kind, arrival, random.choice(self.runs), needs)
        client.charge_on_expiry, client.lease_seconds = random.random() < 0.5, random.choice(self.leases_seconds)
        self.model.clients[client.name] = client
        return client

    def _identity(self, client: Client) -> dict[str, Any]:
        holder = {"holder": client.name, "holder_session": "s"}
        return {"scope_id": client.run, **holder, "lease_seconds": client.lease_seconds}

    def _patience(self, client: Client, seconds: int) -> dict[str, Any]:
        wait = {"wait_ms": 30_000, "ttl_seconds": seconds} if seconds else {}
        return {"idempotency": (client.name, bytes(16)), **wait}

    def _recent(self, fits: Callable[[Client], bool]) -> Client | None:
        """Return a client that fits, usually a recent one. Clients that are never chosen act as dead ones."""
        found = [client for client in self.model.clients.values() if fits(client)]
        return self.random.choice(found[-self.random.choice([3, 6, 20]) :]) if found else None

    def _note(self, client: Client, result: Result) -> None:
        if result.status == 202:
            client.waiting = client.waiting or result
            return
        client.waiting = None
        if result.status == 201 and client.kind != "quota":
            client.received, client.until_ms = result, self.driver.lease_ms + client.lease_seconds * 1000


def _settings(rate: Rate) -> dict[str, Any]:
    return {"mode": rate.mode, "units_limit": rate.limit, "window_seconds": rate.window_ms // 1000}


def _token(client: Client) -> dict[str, str]:
    assert client.received is not None
    return {"hold_id": client.received["holdId"], "token": client.received["token"]}
