"""Generate HTTP load until SIGTERM, then finish the rounds in progress.

RUNSTATE_ENDPOINTS, RUNSTATE_SPACE_ID and RUNSTATE_API_KEY identify the cluster. The exit status is 0 if every read and
every request with an idempotency key eventually got a response. Otherwise the process exits with a traceback.
"""

import argparse
import asyncio
import os
import random
import signal

import aiohttp

from chaos.harness.load.client import ATTEMPT_SECONDS, Client
from chaos.harness.load.pacer import BURST_SIGNAL, Pacer
from chaos.harness.load.work import CLIENTS, KINDS, repeat
from runstate_api.core.limits import IDLE_DRAIN_SECONDS


async def run(arguments: argparse.Namespace, records: int) -> None:
    urls = os.environ["RUNSTATE_ENDPOINTS"].split(",")
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    pace = Pacer(arguments.pause_ms / 1000, arguments.idle_ms / 1000)
    asyncio.get_running_loop().add_signal_handler(BURST_SIGNAL, pace.burst)
    async with (
        aiohttp.ClientSession(
            headers={"Authorization": f"Bearer {os.environ['RUNSTATE_API_KEY']}"},
            timeout=aiohttp.ClientTimeout(total=ATTEMPT_SECONDS, connect=2.0),
            # A stopping node closes connections that have been idle for a second. A request sent at that moment has an
            # unknown outcome, so the client stops reusing a connection after half that time.
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_DRAIN_SECONDS / 2),
        ) as session,
        asyncio.TaskGroup() as group,
    ):
        for kind, clients in (pair.split("=") for pair in arguments.clients.split(",")):
            for task in range(int(clients)):
                name = f"{arguments.name}-{kind}-{task}"
                rng = random.Random(f"{arguments.seed} {name}")
                client = Client(name, session, urls, os.environ["RUNSTATE_SPACE_ID"], records, rng)
                group.create_task(repeat(KINDS[kind], client, arguments.scope, stop, pace))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m chaos.harness.load", description=__doc__)
    parser.add_argument("name", help="prefix of the client names")
    parser.add_argument("scope", help="ID of the run to work in")
    parser.add_argument("records", help="file to append one JSON line per request to")
    parser.add_argument("--clients", default=CLIENTS, help="number of clients of each kind")
    parser.add_argument("--pause-ms", type=float, default=5.0, help="pause between a client's rounds")
    parser.add_argument("--idle-ms", type=float, default=0.0, help="mean additional pause outside a burst")
    parser.add_argument("--seed", default="1")
    arguments = parser.parse_args()
    records = os.open(arguments.records, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    asyncio.run(run(arguments, records))


if __name__ == "__main__":
    main()
