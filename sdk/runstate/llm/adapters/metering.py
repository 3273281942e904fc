"""Decide whether an HTTP request is metered, and give it a ticket, whichever library sends it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.accounting import Account, Ticket
from runstate.llm.formats.fields import Json
from runstate.llm.guesses import remedy_for
from runstate.llm.usage import Api
from runstate.units import check_count

Estimate = Callable[[Mapping[str, Any]], tuple[int, int]]


@dataclass(frozen=True)
class Metering:
    """The options of a meter that concern HTTP requests."""

    account: Account
    estimate: Estimate | None
    stream_usage: bool
    refuse_unmetered: bool

    def api_of(self, path: str, content: bytes | None) -> Api | None:
        """Return the API of a POST, or None if it is not metered. If that may cost money, warn or raise ConfigError."""
        api = requests.api_of(path, content)
        if api is None and (paid := requests.paid_endpoint(path)):
            if self.refuse_unmetered:
                raise self.refusal(f"POST {paid} is not metered", "Send it with another client, in meter.call(...)")
            message = f"POST {paid} is not metered, so its usage is not limited or charged; wrap it in meter.call(...)"
            self.account.warn_once(paid, message)
        return api

    def ticket(self, api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str]) -> Ticket:
        """Return the ticket for a request, with the arguments of `requests.measure`. Raises ConfigError."""
        ticket = Ticket(self.account, requests.measure(api, url, body, content, headers), self._tokens(body))
        ticket.background = bool(body.get("background"))
        if self.refuse_unmetered:
            if ticket.background and not body.get("stream"):
                raise self.refusal("a background response reports its usage only if retrieved", "Remove `background`")
            if unpriced := ticket.unpriced():
                cause = f"{unpriced[0]!r} has no known price for model {ticket.demand.model!r}"
                raise self.refusal(cause, remedy_for(unpriced[0], ticket.demand.model) or "Remove it from the request")
        return ticket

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
