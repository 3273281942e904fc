"""Send one request to a node's peer port, on a connection of its own and without a peer handshake."""

import asyncio
import ssl

from runstate_cluster.config.addresses import parse_address
from runstate_cluster.tls.contexts import peer_certificate
from runstate_cluster.transport.framing import LENGTH_BYTES, FramingError, body_length, decode_body, encode_frame
from runstate_cluster.transport.handshake import refusal_reason

FRAME_MAX_BYTES = 64 << 10


class RequestError(Exception):
    """A request failed."""


class ConnectionRejected(RequestError):
    """The connection or its TLS handshake ended without a response. The node may just be restarting."""


class RequestRefused(RequestError):
    """The node rejected the request or sent an invalid response. Retrying will not help."""


async def request(
    node_id: str, address: str, context: ssl.SSLContext | None, frame: list[object], timeout_seconds: float
) -> object:
    """Send a frame to the node that is expected at "host:port", and return its response. Raises RequestError."""
    parsed = parse_address(address)
    if parsed is None:
        raise RequestRefused(f"{address!r} is not host:port")
    try:
        async with asyncio.timeout(timeout_seconds):
            # TLS starts separately, because uvloop leaks a handshake if it is cancelled just as it connects.
            reader, writer = await asyncio.open_connection(*parsed)
            try:
                if context is not None:
                    await writer.start_tls(context, server_hostname=node_id)
                    if node_id not in peer_certificate(writer.get_extra_info("ssl_object")).names:
                        raise RequestRefused(f"the certificate at {address} is not valid for {node_id}")
                writer.write(encode_frame(frame))
                length = body_length(await reader.readexactly(LENGTH_BYTES), FRAME_MAX_BYTES)
                response = decode_body(await reader.readexactly(length))
            finally:
                writer.transport.abort()
    except (EOFError, ConnectionResetError, ssl.SSLError) as error:
        cause = error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else "connection closed"
        raise ConnectionRejected(f"{cause}; check that both nodes use TLS with the same CA, or neither does") from None
    except (OSError, TimeoutError) as error:
        refused = isinstance(error, ConnectionRefusedError)
        raise RequestError("connection refused" if refused else str(error) or "no response") from None
    except FramingError as error:
        raise RequestRefused(str(error)) from None
    refusal = refusal_reason(response)
    if refusal is not None:
        raise RequestRefused(refusal)
    return response
