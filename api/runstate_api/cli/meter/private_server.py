"""The in-memory server that counts one command's spending if no cluster is configured."""

import argparse
import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.process import holding_signals
from runstate_api.cli.meter import RATE_LIMITS
lazy from runstate_api.testing.server import MemoryServer

_SHARED = {"name": "name", "charge": "charge", "tag": "tag", "parent": "run", **{each: each for each in RATE_LIMITS}}


def refuse_sharing(arguments: argparse.Namespace) -> None:
    """Raise CommandError for a flag whose effect other commands should see."""
    for attribute, flag in _SHARED.items():
        if getattr(arguments, attribute) not in (None, []):
            raise CommandError(
                f"--{flag.replace('_', '-')} needs a cluster, and none is configured. Set RUNSTATE_ENDPOINTS and "
                "RUNSTATE_API_KEY, or use this directory's cluster: `runstate up -- runstate meter ...`",
                EXIT_USAGE,
            )


@contextmanager
def private_server() -> Iterator[Connection]:
    """Serve in a thread for the duration of the block. The command gets neither the URL nor the key."""
    started, ended = Future[Connection](), Future[None]()

    async def serve() -> None:
        try:
            await (server := MemoryServer()).start()
        except Exception as error:
            started.set_exception(CommandError(f"failed to start the meter's private server: {error}"))
            return
        started.set_result(Connection((server.url,), api_key=server.api_key))
        await asyncio.wrap_future(ended)
        await server.stop()

    thread = threading.Thread(target=asyncio.run, args=[serve()], name="private-server", daemon=True)
    with holding_signals():
        thread.start()
    try:
        yield started.result()
    finally:
        ended.set_result(None)
        thread.join()
