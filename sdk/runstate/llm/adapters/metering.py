"""Decide whether an HTTP request is metered, and give it a ticket, whichever library sends it."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal
from urllib.parse import unquote, urlsplit

from runstate.config.units import check_count
from runstate.durable.state.refusing import failing_job
from runstate.durable.state.routines import ROUTINE
from runstate.durable.warnings.idle_meters import IDLE_METERS
from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.accounts.accounting import Account, Ticket
from runstate.llm.accounts.pauses import credential_of
from runstate.llm.formats.fields import Json
from runstate.llm.formats.media import MediaRequest
from runstate.llm.nesting import is_in_block
from runstate.llm.paid import is_paid_post
from runstate.llm.pricing.guesses import remedy_for
from runstate.llm.usage import Api, Demand

Estimate = Callable[[Mapping[str, Any]], tuple[int, int]]

WEBSOCKETS = ("the meter cannot read a WebSocket", "Use the provider's HTTP API, or open the socket in meter.call(...)")


@dataclass(frozen=True)
class Metering:
    """The options of a meter that concern HTTP requests.

    Attributes:
        unmetered: The option of `Meter`.
        strict: The option of `Meter.instrument`.
        records: False if the caller's history lacks the calls to the request's server, and so must not record this one.
    """

    account: Account
    estimate: Estimate | None
    stream_usage: bool
    unmetered: Literal["warn", "error"] | None
    strict: bool | None = None
    records: bool = True

    @property
    def refuse_unmetered(self) -> bool:
        return self.unmetered == "error"

    def api_of(self, host: str, path: str, content: bytes | None) -> Api | None:
        """Return the API of a POST, or None if it is not metered. If that may cost money, warn or raise ConfigError."""
        api = requests.api_of(path, content)
        if api is None and not is_in_block() and (endpoint := requests.paid_endpoint(host, path)):
            IDLE_METERS.clear()
            is_paid = is_paid_post(host, path)
            if self.refuse_unmetered and not self.strict:
                raise self.refusal(f"POST {endpoint} is not metered", "Wrap it in meter.call(...)")
            if self._refuses(is_paid=is_paid):
                cause = f"the meter cannot tell the cost of POST {endpoint}"
                self.report_missed(host, cause, "Wrap them in meter.call(...)", is_paid=is_paid)
            message = (
                f"POST {endpoint} is not metered, so its usage is not limited or charged; wrap it in meter.call(...)"
            )
            self.account.warn_once(endpoint, message)
        return api

    def ticket(self, api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str]) -> Ticket:
        """Return the ticket for a request. `content` is the encoded `body`. Raises ConfigError."""
        demand = _measure(api, url, body, content, headers)
        ticket = Ticket(self.account, demand, self._tokens(body))
        ticket.background = bool(body.get("background"))
        if not demand.model and self.account.limits.has_models():
            message = "a request that names no model, such as a stored prompt, bypasses models=; add `model` to it"
            if self.strict:
                raise ConfigError(f"{self.account.label}: {message}")
            self.account.warn_once(message, message)
        if self.refuse_unmetered:
            if ticket.background and not body.get("stream"):
                raise self.refusal("a background response reports its usage only if retrieved", "Remove `background`")
            self._check_prices(ticket)
        return ticket

    def media_ticket(self, media: MediaRequest, url: str, headers: Mapping[str, str]) -> Ticket:
        """Return the ticket for an image or for audio. Raises ConfigError."""
        demand = replace(_measure(media.api, url, media.fields, b"", headers), ceiling=media.ceiling)
        ticket = Ticket(self.account, demand)
        if self.refuse_unmetered:
            self._check_prices(ticket)
        return ticket

    def _check_prices(self, ticket: Ticket) -> None:
        if unpriced := ticket.unpriced():
            if not ticket.demand.model:
                raise self.refusal("the request names no model, so its price is unknown", "Add `model` to it")
            cause = f"{unpriced[0]!r} has no known price for model {ticket.demand.model!r}"
            raise self.refusal(cause, remedy_for(unpriced[0], ticket.demand.model) or "Remove it from the request")

    def report_missed(self, server: str, cause: str, remedy: str, *, is_paid: bool) -> None:
        """Warn of a model call that the meter cannot charge. If it refuses the call, also raise and fail the job."""
        IDLE_METERS.clear()
        is_refused = self._refuses(is_paid=is_paid)
        outcome = "are neither limited nor charged"
        if is_refused:
            outcome = "are refused under strict=True" if self.strict else "would bypass its limits and are refused"
        message = f"the model calls to {server} {outcome}, because {cause}. {remedy}."
        self.account.warn_once(message, message)  # a client may hide the error
        if is_refused:
            raise failing_job(f"{self.account.label}: {message}")

    def _refuses(self, *, is_paid: bool) -> bool:
        """Return whether to refuse a request that the meter cannot charge."""
        if self.strict is not None:
            return self.strict
        if (routine := ROUTINE.get()) is not None and routine.execution.store.origin.has_uncharged_calls:
            return False  # the job finishes by the rules under which it began
        return is_paid and self.unmetered != "warn" and self.account.has_budget()

    def refusal(self, cause: str, remedy: str) -> ConfigError:
        """Return the error for a request that `unmetered="error"` refuses."""
        label = self.account.label
        return ConfigError(f'{label}: {cause}, so the call was not sent. {remedy}, or pass unmetered="warn".')

    def _tokens(self, body: Json) -> tuple[int, int] | None:
        if self.estimate is None:
            return None
        try:
            inputs, outputs = self.estimate(json.loads(json.dumps(body)))  # later requests share the body's messages
        except Exception as error:
            raise ConfigError(
                f"estimate: failed with {type(error).__name__}: {error}; it must return (input_tokens, output_tokens)"
            ) from error
        return check_count(inputs, "estimate: input tokens", 0), check_count(outputs, "estimate: output tokens", 0)


def _measure(api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str]) -> Demand:
    parts = urlsplit(url)
    address = f"{parts.scheme}://{parts.hostname}{unquote(parts.path)}"
    demand = requests.measure(api, address, body, content, headers)
    return replace(demand, server=parts.netloc.rpartition("@")[2], credential=credential_of(headers, parts))
