"""Remember the background responses of this process, and correct their charges when a later request shows usage."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from runstate.llm.accounting import Account, Ticket
from runstate.llm.formats import FORMATS
from runstate.llm.usage import REJECTED, UNKNOWN, Api, Outcome, PartialUsage

PENDING_MAX = 10_000

# By the meter's label and the response's ID, oldest first. Each use is atomic, so threads need no lock.
_pending: OrderedDict[tuple[str, str], Ticket] = OrderedDict()


def remember(ticket: Ticket, response_id: str) -> None:
    """Keep the ticket of a background response until it is charged for good, or is the oldest of too many."""
    key = ticket.account.label, response_id
    ticket.expect_correction(lambda: _pending.pop(key, None))
    _pending[key] = ticket
    if len(_pending) > PENDING_MAX:
        _, oldest = _pending.popitem(last=False)
        message = (
            f"over {PENDING_MAX} background responses were not retrieved; the oldest stay charged their reservation"
        )
        oldest.account.warn_once("pending", message)


def retrieval_of(account: Account, method: str, path: str) -> Retrieval | None:
    """Return the retrieval if a request gets or cancels a response that a meter of this name remembers."""
    if _pending and method in ("GET", "POST"):
        for api, api_format in FORMATS.items():
            found = api_format.retrieval and api_format.retrieval.search(path)
            if found and (ticket := _pending.get((account.label, found[1]))):
                return Retrieval(api, ticket)
    return None


class Retrieval:
    """Takes the place of a `Ticket` for the body of a request that is itself free, and holds nothing."""

    def __init__(self, api: Api, ticket: Ticket) -> None:
        self.api = api
        self.outcome = UNKNOWN
        self.partial: Callable[[], PartialUsage | None] | None = None
        self.idle_since: float | None = None
        self.reading_loop: asyncio.AbstractEventLoop | None = None
        self._ticket = ticket

    def end_response(self, outcome: Outcome) -> None:
        """Set the outcome of a response that was read to its end."""
        self.outcome = outcome

    def settle(self) -> None:
        """Correct the charge, if the response has shown its usage."""
        if self._has_usage():
            self._ticket.correct(self.outcome)

    async def asettle(self) -> None:
        """Async version of `settle`."""
        if self._has_usage():
            await self._ticket.acorrect(self.outcome)

    def abandon(self) -> None:
        """Do nothing, because a later retrieval can still correct the charge."""

    def _has_usage(self) -> bool:
        """An error without usage does not show that the call was free: the provider may have worked for a long time."""
        return self.outcome.usage is not None and self.outcome is not REJECTED
