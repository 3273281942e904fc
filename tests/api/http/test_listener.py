"""The accept loop."""

import asyncio
import socket
from contextlib import ExitStack

import uvloop

from runstate_api.http.listener import listen


def test_waiting_connections_are_accepted_in_a_few_iterations():
    accepted = []

    class Accepted(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.append(transport)

    async def scenario():
        bound = socket.create_server(("127.0.0.1", 0))
        address, listener = bound.getsockname(), await listen(Accepted, bound, None)
        with ExitStack() as clients:
            for _ in range(100):
                clients.enter_context(socket.create_connection(address))
            for _ in range(10):
                await asyncio.sleep(0)
            listener.close()
            no_delay = [
                one.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) for one in accepted
            ]
            for transport in accepted:
                transport.close()
        assert len(accepted) == 100
        assert all(no_delay)

    uvloop.run(scenario())
