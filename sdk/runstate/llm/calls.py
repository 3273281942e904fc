"""Meter a call by hand, for a provider whose client does not use httpx or whose API the transports do not know."""

from __future__ import annotations

from contextlib import ExitStack

from runstate._core.values import money
from runstate.config.units import Amount, Duration, check_count, parse_duration
from runstate.errors import ConfigError
from runstate.llm.accounts.accounting import Ticket
from runstate.llm.nesting import sending_for
from runstate.llm.refusals import before_sending, was_not_sent
from runstate.llm.usage import NOT_SENT, REJECTED, UNKNOWN, Outcome, Usage


class MeteredCall:
    """One call of a provider, as a `with` or `async with` block. Returned by `Meter.call`.

    Entering the block waits for capacity, and leaving it charges the last report. A block that reports nothing is
    charged its reservation, even if it raises, because the provider may bill a call that timed out. Only a
    refusal by another meter makes it free.
    """

    def __init__(self, ticket: Ticket) -> None:
        self._ticket = ticket
        self._entered = self._open = False
        self._sending = ExitStack()

    def report_usage(
        self,
        *,
        input_tokens: int,
        output_tokens: int,
        cache_read_tokens: int = 0,
        cache_write_tokens: int = 0,
        cost: Amount | None = None,
    ) -> None:
        """Report what the provider bills. This does not block.

        Args:
            input_tokens: All input tokens, including the cached ones.
            output_tokens: All output tokens, including reasoning.
            cache_read_tokens: The input tokens that were read from the prompt cache.
            cache_write_tokens: The input tokens that were written to the prompt cache.
            cost: The price in dollars, if the provider reports it. By default, the meter computes it.

        Raises:
            ConfigError: An amount is invalid, or the block is not running.
        """
        check_count(input_tokens, "input_tokens", 0)
        check_count(output_tokens, "output_tokens", 0)
        cached = check_count(cache_read_tokens, "cache_read_tokens", 0)
        cached += check_count(cache_write_tokens, "cache_write_tokens", 0)
        if cached > input_tokens:
            raise ConfigError(f"input_tokens: must include the {cached} cached tokens, but is {input_tokens}")
        usage = Usage(input_tokens, output_tokens, cache_read_tokens, cache_write_tokens)
        self._report(Outcome(usage, None if cost is None else money.parse(cost, "cost")), "report_usage")

    def report_rejection(self, *, retry_after: Duration | None = None) -> None:
        """Report that the provider rejected the call, and bills nothing. This does not block.

        Args:
            retry_after: For a rate limit, how long the meter's quotas pause, clamped to between 1 second and 1 hour.

        Raises:
            ConfigError: The duration is invalid, or the block is not running.
        """
        seconds = None if retry_after is None else parse_duration(retry_after, "retry_after")
        self._report(REJECTED if seconds is None else Outcome(cooldown_seconds=seconds), "report_rejection")

    def _report(self, outcome: Outcome, method: str) -> None:
        if not self._open:
            raise ConfigError(f"{method}: the `with meter.call(...)` block is not running; call it in the block")
        self._ticket.outcome = outcome

    def _enter_once(self) -> None:
        if self._entered:
            raise ConfigError("meter.call: its result covers one call; use a new meter.call(...) for each block")
        self._entered = True
        self._ticket.account.require_step("meter.call")

    def _close(self, error: BaseException | None) -> None:
        self._open = False
        self._sending.close()
        if error is not None and was_not_sent(error) and self._ticket.outcome is UNKNOWN:
            self._ticket.outcome = NOT_SENT

    def __enter__(self) -> MeteredCall:
        self._enter_once()
        with before_sending():
            self._ticket.acquire()
        self._open = True
        self._sending.enter_context(sending_for(self._ticket.account, is_block=True))
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._close(error)
        self._ticket.settle()

    async def __aenter__(self) -> MeteredCall:
        self._enter_once()
        with before_sending():
            await self._ticket.aacquire()
        self._open = True
        self._sending.enter_context(sending_for(self._ticket.account, is_block=True))
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._close(error)
        await self._ticket.asettle()
