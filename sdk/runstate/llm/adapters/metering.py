"""Decide whether an HTTP request is metered, and give it a ticket, whichever library sends it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import unquote, urlsplit

from runstate._operations.durable.state.routines import ROUTINE
from runstate._operations.durable.warnings.idle_meters import IDLE_METERS
from runstate.errors import ConfigError, NonRetryableError
from runstate.llm import requests
from runstate.llm.accounting import Account, Ticket
from runstate.llm.formats.fields import Json
from runstate.llm.guesses import remedy_for
from runstate.llm.pauses import credential_of
from runstate.llm.usage import Api
from runstate.units import check_count

Estimate = Callable[[Mapping[str, Any]], tuple[int, int]]


@dataclass(frozen=True)
class Metering:
    """The options of a meter that concern HTTP requests.

    Attributes:
        refuses_missed: Whether the request must be charged or refused, as under `instrument(strict=True)`.
        records: False if the caller's history lacks the calls to the request's server, and so must not record this one.
    """

    account: Account
    estimate: Estimate | None
    stream_usage: bool
    refuse_unmetered: bool
    refuses_missed: bool = False
    records: bool = True

    def api_of(self, host: str, path: str, content: bytes | None) -> Api | None:
        """Return the API of a POST, or None if it is not metered. If that may cost money, warn or raise ConfigError."""
        api = requests.api_of(path, content)
        if api is None and (paid := requests.paid_endpoint(host, path)):
            IDLE_METERS.clear()
            if self.refuses_missed:
                self.report_missed(host, f"the meter does not understand POST {paid}", "Wrap them in meter.call(...)")
            if self.refuse_unmetered:
                raise self.refusal(f"POST {paid} is not metered", "Send it with another client, in meter.call(...)")
            message = f"POST {paid} is not metered, so its usage is not limited or charged; wrap it in meter.call(...)"
            self.account.warn_once(paid, message)
        return api

    def ticket(self, api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str]) -> Ticket:
        """Return the ticket for a request. `content` is the encoded `body`. Raises ConfigError."""
        parts = urlsplit(url)
        address = f"{parts.scheme}://{parts.hostname}{unquote(parts.path)}"
        demand = requests.measure(api, address, body, content, headers)
        demand = replace(demand, server=parts.netloc.rpartition("@")[2], credential=credential_of(headers, parts))
        ticket = Ticket(self.account, demand, self._tokens(body))
        ticket.background = bool(body.get("background"))
        if not demand.model and self.account.limits.has_models():
            message = "a request that names no model, such as a stored prompt, bypasses models=; add `model` to it"
            if self.refuses_missed:
                raise ConfigError(f"{self.account.label}: {message}")
            self.account.warn_once(message, message)
        if self.refuse_unmetered:
            if ticket.background and not body.get("stream"):
                raise self.refusal("a background response reports its usage only if retrieved", "Remove `background`")
            if unpriced := ticket.unpriced():
                if not demand.model:
                    raise self.refusal("the request names no model, so its price is unknown", "Add `model` to it")
                cause = f"{unpriced[0]!r} has no known price for model {ticket.demand.model!r}"
                raise self.refusal(cause, remedy_for(unpriced[0], ticket.demand.model) or "Remove it from the request")
        return ticket

    def report_missed(self, server: str, cause: str, remedy: str) -> None:
        """Warn of a model call that the meter cannot charge. If `refuses_missed`, also raise and fail the job."""
        IDLE_METERS.clear()
        outcome = "are refused under strict=True" if self.refuses_missed else "are neither limited nor charged"
        message = f"the model calls to {server} {outcome}, because {cause}. {remedy}."
        self.account.warn_once(message, message)  # a client may hide the error
        if self.refuses_missed:
            refusal = f"{self.account.label}: {message}"
            if (routine := ROUTINE.get()) is not None:  # no retry helps, and the job must not succeed without the call
                routine.execution.end.stop(NonRetryableError(refusal))
            raise ConfigError(refusal)

    def refusal(self, cause: str, remedy: str) -> ConfigError:
        """Return the error for a request that `unmetered="error"` refuses."""
        label = self.account.label
        return ConfigError(f'{label}: {cause}, so the call was not sent. {remedy}, or pass unmetered="warn".')

    def _tokens(self, body: Json) -> tuple[int, int] | None:
        if self.estimate is None:
            return None
        try:
            inputs, outputs = self.estimate(body)
        except Exception as error:
            raise ConfigError(
                f"estimate: failed with {type(error).__name__}: {error}; it must return (input_tokens, output_tokens)"
            ) from error
        return check_count(inputs, "estimate: input tokens", 0), check_count(outputs, "estimate: output tokens", 0)
