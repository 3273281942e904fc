"""Send one request to a node's peer port, on a connection of its own and without a peer handshake."""

import asyncio
import ssl

from runstate_cluster.config.addresses import parse_address
from runstate_cluster.tls.contexts import peer_certificate
from runstate_cluster.transport.dialling import dial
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
            reader = asyncio.StreamReader()
            transport = await dial(asyncio.StreamReaderProtocol(reader), node_id, parsed, context)
            try:
                encrypted = transport.get_extra_info("ssl_object")
                if encrypted is not None and node_id not in peer_certificate(encrypted).names:
                    raise RequestRefused(f"the certificate at {address} is not valid for {node_id}")
                transport.write(encode_frame(frame))
                length = body_length(await reader.readexactly(LENGTH_BYTES), FRAME_MAX_BYTES)
                response = decode_body(await reader.readexactly(length))
            except OSError as error:
                error.__traceback__ = None  # the reader keeps the error, so its traceback would form a cycle
                raise
            finally:
                transport.abort()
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
