"""What a mailbox has handed to this client: how it is asked for, kept, and handed back. For the private loop alone.

What was asked for by somebody who has gone since was never delivered: the cluster is told to withdraw it, so that it is
back in its place at once and no attempt is counted. Nor is one whose worker was ended in the midst of it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

from runstate._operations.background_retry import send_with_retries
from runstate._runtime.loop import private_loop
from runstate._session.lease import Lease
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import LeaseLostError, NotFoundError, RunstateError, UnavailableError, passes

RETRY_SECONDS = 1.0
WAIT_MS_MAX = 30_000  # for which the server keeps a request that finds nothing

logger = logging.getLogger("runstate")


async def mailbox_id(space: Space, name: str) -> str:
    """The id of the mailbox of that name, asked for once a client. Raises NotFoundError."""

    async def ask() -> str:
        for row in (await space.request("GET", "/mailboxes")).body["mailboxes"]:
            if row["name"] == name:
                return str(row["id"])
        advice = f"make it once with `mailboxes.ensure({name!r})`"
        raise NotFoundError(f"there is no mailbox {name!r} in this space; {advice}", status=404)

    return await space.session.cache.get((space.id, "mailboxes", name), ask)


class LeasedMessage:
    """A message or task that this client has, until it is handed back, once.

    space: settled. message: as `recv` tells it; of an admitted task also with `grants`, `consumptions` and
    `reservations`. key: of the request that asked for it.
    """

    def __init__(self, space: Space, key: str, hold: Lease, message: Mapping[str, Any]) -> None:
        self.space = space
        self.message = message
        self.lease = hold  # has ended once this was handed back, and in a forked process, for it is the parent's
        self._key = key
        self._renewing = False
        self._interrupted = False
        # A consumer cancels its tasks only when the worker ends; other work may just be out of the time it was given.
        self.from_consumer = False
        self._finishing = asyncio.Lock()

    async def start_renewing(self) -> None:
        """Renew it by itself from now on: its work begins. Raises LeaseLostError when it must not."""
        self.lease.raise_if_lost()
        if not self.lease.ended:
            self._renewing = True
            self.space.leases.begin(self.lease)

    async def renew(self, seconds: int | None) -> None:
        """As `Delivery.renew`."""
        await self.space.leases.renew(self.lease, seconds)

    async def finish(self, how: str, **said: Any) -> None:
        """Say what became of it, unless that was said. how: `complete`, `nack` or `take-back`.

        Raises LeaseLostError when that does not count any more. After any other error it can be said again.
        """
        async with self._finishing:
            if self.lease.ended:
                if self.lease.signal.is_set():
                    raise self.lease.lost_error()
                return
            self.space.leases.untrack(self.lease)  # whatever the last renewal is answered now
            try:
                await self.space.request("POST", f"{self._path}/{how}", {"token": self._token, **drop_none(**said)})
            except LeaseLostError as error:
                self._end(error)
                raise self.lease.lost_error() from error
            except RunstateError:
                if self._renewing:
                    self.space.leases.begin(self.lease)
                else:
                    self.space.leases.let_expire(self.lease)
                raise
            self._end()
            self.space.acknowledge(self._key)  # until now it could have been withdrawn by its key

    async def complete(self, result: Mapping[str, Any] | None = None) -> None:
        """Its work is done: that is said again, for as long as it is held, until a node has taken it."""
        while True:
            try:
                await self.finish("complete", result=result)
                return
            except UnavailableError as error:
                if not passes(error):
                    raise
                logger.warning("%s is done, and no node takes that yet: %s", self.lease.label, error)
                self.lease.raise_if_lost()
            await asyncio.sleep(RETRY_SECONDS)

    async def retry(self, **said: Any) -> None:
        """Leave it to another attempt. Of one that is lost or was handed back: nothing."""
        await self._finish_unless_lost("nack", retry=True, **said)

    async def _finish_unless_lost(self, how: str, **said: Any) -> None:
        try:
            await self.finish(how, **said)
        except LeaseLostError:
            logger.debug("%s was lost before it was left to another attempt", self.lease.label)

    def interrupt(self) -> None:
        """Its worker is ended from outside: however its work ends now, that counts as no attempt."""
        self._interrupted = True

    async def give_up(self, error: BaseException) -> None:
        """Its work has ended with that. Nobody learns of it by this call, and nobody waits for a node that is gone."""
        if not self._renewing:
            await self.withdraw()
            return
        lost, failed = self.lease.is_lost, isinstance(error, Exception)
        self._renewing = False
        if not failed:  # it was interrupted, and a thread may work on it still
            self.lease.lose(LeaseLostError("its work was cancelled, and is left to another attempt"))
        said = {"retry": True, "error": format_error(error) if failed else None}
        how, said = ("take-back", {}) if self._interrupted else ("nack", said)
        telling = send_with_retries(
            lambda: self._finish_unless_lost(how, **said), f"{self.lease.label} is not handed back, and lapses"
        )
        if lost:
            private_loop().spawn(telling)  # somebody else may have it already
        else:
            await telling

    async def withdraw(self) -> None:
        """Nobody has worked on it: it was never delivered."""
        if not self.lease.ended:
            self._end(LeaseLostError("it was withdrawn before its work began"))
            await withdraw(self.space, self._key)

    def _end(self, lost: LeaseLostError | None = None) -> None:
        if lost is not None:
            self.lease.lose(lost)
        self.space.leases.end(self.lease)

    @property
    def _path(self) -> str:
        return f"/messages/{quote_segment(self.message['id'])}"

    @property
    def _token(self) -> str:
        return str(self.lease.body["token"])


def format_error(error: BaseException | str) -> str:
    """What the cluster is told of an error; it keeps the first 4,096 characters."""
    text = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
    return text.encode("utf-8", "backslashreplace").decode()


async def receive(
    space: Space,
    scope_id: str,
    mailbox: str,
    *,
    admission: bool,
    lease_seconds: int,
    wait_ms: float,
    descendants: bool,
) -> LeasedMessage | None:
    """The next message or task of a run, leased and not renewed. None when there was none for that long.

    mailbox: its id. admission: only a task whose needs are all there, which are taken with it. descendants: also from
    the runs below.
    """
    space, core = space.pin(), space.session
    body: dict[str, Any] = {
        "scopeId": scope_id,
        "holder": core.holder,
        "holderSession": core.id,
        "leaseSeconds": lease_seconds,
        "waitMs": min(round(wait_ms), WAIT_MS_MAX),
        "includeDescendants": descendants,
    }
    path = f"/mailboxes/{quote_segment(mailbox)}/recv"
    if admission:
        path, body["mailboxId"] = "/tasks/admit", mailbox
    key = space.new_key()
    delivered = False
    try:
        reply = await space.request("POST", path, body, idempotency_key=key, hold_seconds=body["waitMs"] / 1000)
        delivered = reply.status != 204
        if not delivered:
            return None
        answer = reply.body
        message = {**answer, "id": answer["messageId"]} if admission else answer["message"]
        hold = Lease(
            f"task {message['taskKey']!r}" if "taskKey" in message else f"message {message['id']}",
            space.id,
            f"/messages/{message['id']}/renew",
            {"token": answer["token"]},
            lease_seconds,
            reply.sent_at,
            answer["leaseExpiresAt"],
            (answer["token"], 0),
        )
        await space.leases.begin_after_wait(hold)
        space.leases.let_expire(hold)
    except LeaseLostError:
        return None  # it was cancelled on its way
    except (asyncio.CancelledError, RunstateError) as error:
        if delivered or not isinstance(error, RunstateError) or _in_doubt(error):
            private_loop().spawn(withdraw(space, key))
        raise
    return LeasedMessage(space, key, hold, message)


def _in_doubt(error: RunstateError) -> bool:
    return isinstance(error, UnavailableError) and error.outcome_unknown


async def withdraw(space: Space, key: str) -> None:
    """Of a request to receive, by its idempotency key, that nobody waits for any more."""
    otherwise = "a message may have been handed to nobody, and lapses"
    await send_with_retries(lambda: space.request("POST", "/messages/withdraw", {"idempotencyKey": key}), otherwise)
