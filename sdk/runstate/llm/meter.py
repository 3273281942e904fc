"""The meter, `runstate.llm.Meter`, limits and charges the calls of an LLM provider's client."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Literal, overload

import runstate as sdk
from runstate._core.identity.keys import check_name
from runstate.client import Runstate
from runstate.config.units import Amount, Duration, check_count, parse_duration
from runstate.errors import ConfigError
from runstate.llm.accounts.accounting import Account, BypassCheck, Ticket
from runstate.llm.accounts.limits import Limits
from runstate.llm.adapters import boto
from runstate.llm.adapters.clients import make_client, make_transport
from runstate.llm.adapters.exchanges import Metering
from runstate.llm.adapters.instrument import hand_out, instrument, uninstrument
from runstate.llm.calls import MeteredCall
from runstate.llm.endpoint import Endpoint
from runstate.llm.prices import Prices
from runstate.llm.usage import Demand

TIMEOUT_SECONDS = 600.0


class Meter:
    """Shares an LLM provider's limits and a dollar budget among all workers that use the same name.

    Each request waits until the limits have room for it, and is charged the usage that the provider reports. A 429
    pauses the meter's calls to that host for all workers. A delay of more than 30 seconds pauses only those with the
    same model and credential. Creating a meter sends no request.

    A meter also applies the limits that the cluster stores under its name, even if its own options omit them.

    A call that cannot start raises the SDK's error through the provider's client: `BudgetExceededError`,
    `TimeoutError`, `StoppedError`, `UnavailableError`, or `ConfigError` for a model without a price.

    Args:
        name: The name of the budget, and the prefix of the quotas and the pool, such as `openai:tpm`.
        rpm: Requests per minute.
        tpm: Input and output tokens per minute.
        input_tpm: Input tokens per minute.
        output_tpm: Output tokens per minute.
        concurrency: The number of calls in progress.
        budget: The spending limit in dollars, in whole cents, such as `"50"`.
        budgets: Further budgets in dollars, by their exact names. Each is an amount, a dict of `limit`, `per`, `by`
            and `warn_at` as in `setup`, or `{}` for a budget that exists. A call is charged to at most four budgets.
            An empty dict, with no other budget, makes a meter that charges nothing, even to a budget of its name.
        reserve: `"strict"` reserves a call's worst-case price. `"estimate"` reserves its expected price, so a small
            budget admits more calls, but those in progress can exceed it.
        stopped_streams: What a stream that ends early is charged. `"estimate"` charges its input and the larger of
            the output seen and a typical output, which can be less than the bill. `"reservation"` charges all that
            the call reserved.
        models: Maps a model, as requests name it, to further limits from `rpm` to `budget`. An entry here or in
            `prices` also covers the dated snapshots of its model, such as `gpt-4o-2024-08-06`, that have none.
        prices: Maps a model to its `input` and `output` prices in dollars per million tokens, and optionally
            `cache_read`, `cache_write`, `cache_write_1h` and `cache_write_12h`. Its `long_context` has the rates for
            a call with more input tokens than `above`. Its `max_output_tokens` is what a request without an output
            limit reserves. Other models are priced by genai-prices. A service tier has its own entry, such as
            `"gpt-4o service_tier=priority"`.
        provider: The genai-prices ID of the provider, such as `"groq"`. By default, the URL selects it.
            If only the model's name suggests one, as behind a gateway, the charge is an estimate.
        estimate: Computes `(input_tokens, output_tokens)` to take from the quotas, given the request's JSON body.
        refund: Whether unused tokens return to the quotas. Pass False if the provider counts `max_tokens`.
        stream_usage: Whether to add `stream_options.include_usage` to chat streams. If the server rejects it, the
            meter sends the original request too. Pass False to send only that.
        unmetered: What happens to a request that the meter cannot account for. By default, a meter with a budget
            refuses one that is known to be paid and that it cannot charge at all. `"error"` also refuses one to an
            unknown endpoint, or with a price that it would have to guess. `"warn"` sends all, and logs one warning.
        timeout: The maximum wait for capacity, which the provider client's timeout does not include. Defaults to 10
            minutes.
        runstate: The client whose cluster and run to use. Defaults to that of the module-level functions, which
            follows `use`.

    Raises:
        ConfigError: An argument is invalid, or there is a budget but neither `prices` nor genai-prices.

    Example:
        meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
        meter.instrument()
    """

    def __init__(
        self,
        name: str,
        *,
        rpm: int | None = None,
        tpm: int | None = None,
        input_tpm: int | None = None,
        output_tpm: int | None = None,
        concurrency: int | None = None,
        budget: Amount | None = None,
        budgets: Mapping[str, Amount | Mapping[str, Any]] | None = None,
        reserve: Literal["strict", "estimate"] = "strict",
        stopped_streams: Literal["estimate", "reservation"] = "estimate",
        models: Mapping[str, Mapping[str, Any]] | None = None,
        prices: Mapping[str, Mapping[str, Any]] | None = None,
        provider: str | None = None,
        estimate: Callable[[Mapping[str, Any]], tuple[int, int]] | None = None,
        refund: bool = True,
        stream_usage: bool = True,
        unmetered: Literal["warn", "error"] | None = None,
        timeout: Duration | None = None,
        runstate: Runstate | None = None,
    ) -> None:
        self.name = check_name(name, "Meter")
        client = sdk._default if runstate is None else runstate
        if not isinstance(client, Runstate):
            raise ConfigError(f"runstate: must be a Runstate client, also in async code, not {runstate!r:.80}")
        if estimate is not None and not callable(estimate):
            raise ConfigError(f"estimate: must be a function of the request's body, not {estimate!r:.80}")
        for option, value in (("refund", refund), ("stream_usage", stream_usage)):
            if not isinstance(value, bool):
                raise ConfigError(f"{option}: must be True or False, not {value!r:.80}")
        if reserve not in ("strict", "estimate"):
            raise ConfigError(f'reserve: must be "strict" or "estimate", not {reserve!r:.80}')
        if stopped_streams not in ("estimate", "reservation"):
            raise ConfigError(f'stopped_streams: must be "estimate" or "reservation", not {stopped_streams!r:.80}')
        if unmetered not in ("warn", "error", None):
            raise ConfigError(f'unmetered: must be "warn" or "error", not {unmetered!r:.80}')
        quotas = {"rpm": rpm, "tpm": tpm, "input_tpm": input_tpm, "output_tpm": output_tpm}
        limits = Limits(name, {**quotas, "concurrency": concurrency, "budget": budget}, models, budgets)
        self._account = Account(
            label=f"meter {name!r}",
            run=client._run,
            limits=limits,
            prices=Prices(prices, provider, name, load=limits.declares_budget),
            refund=refund,
            strict=reserve == "strict",
            estimate_stopped=stopped_streams == "estimate",
            timeout_ms=1000 * (TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout")),
            bypass=None if budgets == {} else BypassCheck(name),
        )
        self._metering = Metering(self._account, estimate, stream_usage, unmetered)

    def instrument(self, *urls: str, strict: bool | None = None) -> None:
        """Meter all calls of this process to some providers through httpx2 or httpx, and record those of durable jobs.

        This includes the clients that a framework builds, and those that exist already. It never changes where a
        request goes. A call through a metered client, an endpoint or a `call` block is left to that meter. If a meter
        of the same name instruments one of the servers, as after a reload, this one takes over all of its servers.

        If the meter has a budget, a paid call that it sees but cannot charge raises `ConfigError`, and fails its job
        without a retry. Such calls use a WebSocket, aiohttp, requests, urllib or boto3, or an API that the meter does
        not understand. Without a budget, it warns of them. It cannot see gRPC or other processes.

        Args:
            *urls: The base URLs of the providers. By default, it covers the known public providers, and the URLs in
                variables such as OPENAI_BASE_URL. It then warns of a model call to any other server.
            strict: True refuses every model call that it cannot charge, also without a budget and on other servers,
                until `uninstrument`. False only warns of them.

        Raises:
            ConfigError: A URL is invalid, a meter of another name instruments one of the servers, or the installed
                version of httpx2 or httpx cannot be intercepted.

        Example:
            runstate.llm.Meter("openai", rpm=500, budget="5").instrument()
        """
        if not (strict is None or isinstance(strict, bool)):
            raise ConfigError(f"strict: must be True or False, not {strict!r:.80}")
        instrument(replace(self._metering, strict=strict), urls)

    def uninstrument(self) -> None:
        """Undo every `instrument` of the meters with this name in this process, as at the end of a test."""
        uninstrument(self._metering)

    def client(self, **options: Any) -> Any:
        """Return a metered `httpx2.Client`, for the `http_client` argument of `OpenAI` or `Anthropic`.

        It has the timeouts, connection limits, redirects and proxy variables that those clients use by default. If
        httpx2 is not installed, it is an `httpx.Client`.

        Args:
            **options: Arguments of `httpx2.Client`, such as `verify` or `proxy`.
        """
        return make_client(self._metering, options, sync=True)

    def async_client(self, **options: Any) -> Any:
        """Async version of `client`, for `AsyncOpenAI` or `AsyncAnthropic`."""
        return make_client(self._metering, options, sync=False)

    def transport(self, transport: Any = None) -> Any:
        """Return a metered transport for a client that you create.

        Args:
            transport: The httpx2 or httpx transport that sends the requests. By default, that of `client`.
        """
        return hand_out(make_transport(self._metering, transport, sync=True))

    def async_transport(self, transport: Any = None) -> Any:
        """Async version of `transport`."""
        return hand_out(make_transport(self._metering, transport, sync=False))

    @overload
    def endpoint(self, provider_url: str, *, transport: Any = None) -> Endpoint[str]: ...

    @overload
    def endpoint(self, provider_url: Mapping[str, str], *, transport: Any = None) -> Endpoint[dict[str, str]]: ...

    def endpoint(self, provider_url: str | Mapping[str, str], *, transport: Any = None) -> Endpoint[Any]:
        """Meter an agent that builds its own client, as a `with` or `async with` block that yields its base URL.

        The URL is on the loopback interface, and forwards to the provider until the block ends. Its calls belong to the
        run and the job that entered the block. Once a budget refuses a call, the endpoint refuses all requests.

        Args:
            provider_url: The base URL that the agent would otherwise use. For several providers, pass a dict of such
                URLs. The block then yields a dict with the same keys.
            transport: The async httpx2 or httpx transport that sends the requests, which the block closes. By default,
                that of `async_client`.

        Raises:
            ConfigError: A URL is invalid.
            BudgetExceededError: At the end of the block, if a budget refused a call. It replaces the block's own
                exception. So does the error of an ended run or attempt, and any other that refused the last call.

        Example:
            with meter.endpoint("https://api.anthropic.com") as url:
                subprocess.run(["claude", "-p", task], env={**os.environ, "ANTHROPIC_BASE_URL": url}, check=True)
        """
        return Endpoint(self._metering, provider_url, transport)

    def attach[T](self, client: T, *, record: bool = False) -> T:
        """Meter a boto3 client of Bedrock, and return it.

        This covers `converse` and `converse_stream`, and for Claude also `invoke_model` and its stream.

        Args:
            client: The client.
            record: Whether durable jobs record its responses, so that they can resume. This needs httpx2 or httpx. A
                call is then signed first, and so waits at most four minutes for capacity.

        Raises:
            ConfigError: `client` is not a `boto3.client("bedrock-runtime")`, or it would have `record=True` and a
                second meter.
        """
        if not isinstance(record, bool):
            raise ConfigError(f"record: must be True or False, not {record!r:.80}")
        boto.attach(self._metering, client, record=record)
        return client

    def call(self, model: str, *, input_tokens: int, max_output_tokens: int | None = None) -> MeteredCall:
        """Meter one call of any provider, as a `with` or `async with` block.

        In a durable job, it must be inside a step, because a replay would otherwise pay again.

        Args:
            model: The model's name, which selects its prices and limits.
            input_tokens: The size of the input. Pass an upper bound to make the budget strict.
            max_output_tokens: The output limit of the request. Without one, the model's largest output is reserved.

        Raises:
            ConfigError: An argument is invalid, the model has no price, or a durable job has no step around the block.

        Example:
            with meter.call("gemini-2.5-flash", input_tokens=1200, max_output_tokens=500) as call:
                reply = generate(prompt)
                call.report_usage(input_tokens=reply.input_tokens, output_tokens=reply.output_tokens)
        """
        inputs = check_count(input_tokens, "input_tokens", 0)
        limit = None if max_output_tokens is None else check_count(max_output_tokens, "max_output_tokens", 0)
        return MeteredCall(Ticket(self._account, Demand(check_name(model, "model"), inputs, inputs, limit)))
