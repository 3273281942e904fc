"""Single requests to a peer port."""

import asyncio
import socket
import ssl
import weakref

import uvloop

from runstate_cluster.transport.requests import request


def test_cancelled_request_frees_its_tls_session_at_any_step():
    sessions = []

    class Context(ssl.SSLContext):
        def wrap_bio(self, *arguments, **options):
            session = super().wrap_bio(*arguments, **options)
            sessions.append(weakref.ref(session))
            return session

    async def main(address):
        for iterations in range(1, 10):
            sending = asyncio.ensure_future(request("n2", address, Context(ssl.PROTOCOL_TLS_CLIENT), [], 30))
            for _ in range(iterations):
                await asyncio.sleep(0)
            sending.cancel()
            await asyncio.wait([sending])
        del sending
        await asyncio.sleep(0.01)
        assert sessions
        assert not any(session() for session in sessions)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        uvloop.run(main("{}:{}".format(*silent.getsockname())))
