"""Open a connection to a peer port, so that a timeout or a cancellation leaks nothing.

If uvloop's `create_connection` is cancelled just as it connects, it never tells the protocol that the connection is
lost. The protocol and its TLS session then stay in a reference cycle, which a node never frees (see `gc_tuning`). So
TLS starts in a separate step, and the caller's protocol gets the transport only after the last step.
"""

import asyncio
import ssl

from runstate_cluster.transport.connection import OTHER_SIDE_CLOSED


class _Placeholder(asyncio.Protocol):
    """The protocol until the connection is ready. It must hold no reference to the transport."""

    received = b""

    def data_received(self, data: bytes) -> None:
        self.received += data


async def dial(
    protocol: asyncio.Protocol, node_id: str, address: tuple[str, int], context: ssl.SSLContext | None
) -> asyncio.Transport:
    """Connect the protocol to a node, with TLS if there is a context. Raises OSError without calling the protocol."""
    loop = asyncio.get_running_loop()
    tcp, placeholder = await loop.create_connection(_Placeholder, *address)
    transport: asyncio.Transport | None = tcp
    try:
        if context is not None and not tcp.is_closing():
            transport = await loop.start_tls(tcp, placeholder, context, server_hostname=node_id)
        if transport is None or tcp.is_closing():
            raise ConnectionResetError(OTHER_SIDE_CLOSED)
    except BaseException:
        tcp.abort()
        raise
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    if placeholder.received:
        protocol.data_received(placeholder.received)
    return transport
