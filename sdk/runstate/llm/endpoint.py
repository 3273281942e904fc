"""The block of `Meter.endpoint`, during which a local URL forwards to a provider through the meter."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, cast

from runstate._core.runtime.native import start_thread
from runstate._core.runtime.signals import Flag, call_in
from runstate._core.runtime.threads import wait_until_done
from runstate.durable.state.routines import outside_history
from runstate.errors import ConfigError
from runstate.llm.adapters.clients import library_of, make_transport
from runstate.llm.adapters.exchanges import Metering
from runstate.llm.servers import check_url


class Endpoint[T]:
    """The result of `Meter.endpoint`, for one `with` or `async with` block.

    The server has a thread of its own, so the block may wait in any way, and large requests delay no lease renewal.
    """

    def __init__(self, metering: Metering, providers: str | Mapping[str, str], transport: Any) -> None:
        from runstate.llm.adapters.forwarder import Forwarder  # other programs need not load aiohttp's server

        self._providers: str | dict[str, str]
        if isinstance(providers, Mapping) and providers:
            self._providers = {name: check_url(url, f"endpoint: {name}") for name, url in providers.items()}
            urls = set(self._providers.values())
        else:
            self._providers = check_url(providers, "endpoint")
            urls = {self._providers}
        self._metering = metering
        self._transport = transport
        self._http = library_of(transport, sync=False)
        self._forwarder = Forwarder(metering.account, urls)
        self._entered = False
        self._closing = Flag()
        self._listening: Future[dict[str, str]] = Future()
        self._closed: Future[None] = Future()

    @property
    def calls(self) -> int:
        """The number of model calls that it has received."""
        return self._forwarder.calls

    def __enter__(self) -> T:
        self._start()
        try:
            wait_until_done(self._listening)
            return self._local_urls()
        except BaseException:
            self._closing.set()
            raise

    async def __aenter__(self) -> T:
        self._start()
        try:
            await asyncio.shield(asyncio.wrap_future(self._listening))
            return self._local_urls()
        except BaseException:
            self._closing.set()
            raise

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._closing.set()
        wait_until_done(self._closed)
        self._conclude(error)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._closing.set()
        await asyncio.shield(asyncio.wrap_future(self._closed))
        self._conclude(error)

    def _start(self) -> None:
        if self._entered:
            raise ConfigError("endpoint: its result covers one block; call meter.endpoint(...) again for each block")
        self._metering.account.require_step("meter.endpoint", "call meter.instrument() for an agent in this process")
        with outside_history():
            self._entered = True
            context = copy_context()  # with the current run and job, for every request
        start_thread(lambda: context.run(self._run), "runstate-endpoint")

    def _local_urls(self) -> T:
        local = self._listening.result()
        providers = self._providers
        return cast(T, local[providers] if isinstance(providers, str) else {n: local[u] for n, u in providers.items()})

    def _conclude(self, error: BaseException | None) -> None:
        """Raise the refusal in place of whatever the agent made of it, but never in place of a cancellation."""
        self._closed.result()
        if self._forwarder.refusal is not None and (error is None or isinstance(error, Exception)):
            raise self._forwarder.refusal
        if error is None and not self.calls:
            self._metering.account.warn_once(
                "bypassed",
                "no LLM call came through the endpoint. If the agent made any, it bypassed the meter, and was neither "
                "limited nor charged. Check that it uses the endpoint's URL.",
            )

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        except BaseException as error:
            (self._closed if self._listening.done() else self._listening).set_exception(error)
        else:
            self._closed.set_result(None)

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        closing = asyncio.Event()
        self._closing.add_callback(lambda: call_in(loop, closing.set))
        transport = make_transport(self._metering, self._transport, sync=False)
        async with transport, self._forwarder.serving(self._http, transport) as local:
            self._listening.set_result(local)
            await closing.wait()
