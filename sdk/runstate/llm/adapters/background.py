"""Let any process charge a background response, whose usage only a later request shows.

Its hold gets a label in the cluster, and expires, which charges the reservation. A retrieval finds the hold by that
label, and settles it. Both SDKs compute the same labels and notes.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from runstate._core.identity.keys import hash_args
from runstate._core.runtime import native
from runstate._core.runtime.loop import private_loop, run_async, run_sync, spawn_threadsafe
from runstate._core.session.background_retry import end_in_time, send_charge
from runstate.errors import ConflictError
from runstate.llm import requests
from runstate.llm.accounts.accounting import Account, Ticket
from runstate.llm.accounts.limits import Limit
from runstate.llm.accounts.settlements import Fields, Terms
from runstate.llm.formats import FORMATS
from runstate.llm.prices import Price
from runstate.llm.usage import REJECTED, UNKNOWN, Api, Outcome, PartialUsage


def label(ticket: Ticket, response_id: str) -> None:
    """Label the hold of a background response. An outage is not raised."""
    run_sync(_label(ticket, response_id), shield=True)


async def alabel(ticket: Ticket, response_id: str) -> None:
    """Async version of `label`."""
    await run_async(_label(ticket, response_id), shield=True)


async def _label(ticket: Ticket, response_id: str) -> None:
    demand = ticket.demand
    note = {"model": demand.model, "variant": demand.variant, "unreported": demand.unreported}  # which set its price
    await ticket.label(_label_of(ticket.account, response_id), json.dumps(note))


def _label_of(account: Account, response_id: str) -> str:
    return hash_args([account.label, response_id])


def retrieval_of(account: Account, method: str, url: str) -> Retrieval | None:
    """Return the retrieval if a request gets or cancels a response. `url` has no port and no query."""
    if method in ("GET", "POST"):
        for api, api_format in FORMATS.items():
            if found := api_format.retrieval and api_format.retrieval.search(url):
                return Retrieval(account, api, url[: found.start(1) - 1], found[1])
    return None


class Retrieval:
    """Takes the place of a `Ticket` for the body of a request that is itself free, and holds nothing."""

    def __init__(self, account: Account, api: Api, url: str, response_id: str) -> None:
        """`url` is that at which the response was created."""
        self.api = api
        self.outcome = UNKNOWN
        self.partial: Callable[[], PartialUsage | None] | None = None
        self.idle_since: float | None = None
        self.reading_loop: asyncio.AbstractEventLoop | None = None
        self._account = account
        self._url = url
        self._response_id = response_id
        self._is_charged = False

    def end_response(self, outcome: Outcome) -> None:
        """Set the outcome of a response that was read to its end."""
        self.outcome = outcome

    def settle(self) -> None:
        """Correct the charge, if the response has shown its usage."""
        if not self._is_due():
            return
        self._is_charged = True
        if native.thread_id() == private_loop().thread_id:  # the garbage collector is closing a dropped stream
            spawn_threadsafe(self._charge())
        else:
            run_sync(self._charge(), shield=True)

    async def asettle(self) -> None:
        """Async version of `settle`."""
        if self._is_due():
            self._is_charged = True
            await run_async(self._charge(), shield=True)

    def abandon(self) -> None:
        """Do nothing, because a later retrieval can still correct the charge."""

    def _is_due(self) -> bool:
        """An error without usage does not show that the call was free: the provider may have worked for a long time."""
        return not self._is_charged and self.outcome.usage is not None and self.outcome is not REJECTED

    async def _charge(self) -> None:
        failure = f"{self._account.label}: failed to charge the usage of response {self._response_id}"
        await end_in_time(partial(send_charge, lambda _: self._send(), failure))

    async def _send(self) -> None:
        account = self._account
        space = account.run.space
        found = await space.request("POST", "/holds/find", {"label": _label_of(account, self._response_id)})
        hold = found.body["hold"]
        if hold is not None:
            with suppress(ConflictError):  # another retrieval has settled it, at other prices
                body = {**self._settlement(hold), "token": hold["token"]}
                await space.request("POST", f"/holds/{hold['holdId']}/settle", body)

    def _settlement(self, hold: dict[str, Any]) -> Fields:
        account = self._account
        note = json.loads(hold["note"])
        demand = replace(
            requests.measure(self.api, self._url, {}, b""),
            model=note["model"],
            variant=note["variant"],
            unreported=tuple(note["unreported"]),
        )
        quotas = [Limit(name.rpartition(":")[2], "allowances", name, {}) for name in hold["quotas"]]
        terms = Terms(
            demand=demand,
            limits=[*quotas, *(Limit("budget", "budgets", name, {}) for name in hold["budgets"])],
            tokens=(0, 0),
            taken=hold["quotas"],
            prices=account.prices,
            reserved=Price(0),
            estimator=account.estimators[demand.model],
            refund=account.refund,
            warn_once=account.warn_once,
        )
        return terms.settlement(self.outcome, None, 0)
