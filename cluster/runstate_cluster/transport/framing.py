"""Framing on peer connections: a four-byte big-endian length followed by a msgpack body.

Decoding never executes code. The length is checked before the body is buffered. Invalid input raises FramingError,
after which the connection must be closed.
"""

import msgspec

MAX_FRAME_BYTES = 8 << 20
LENGTH_BYTES = 4

# A frame that contains None, sent on idle connections.
KEEPALIVE = b"\x00\x00\x00\x01\xc0"

_TLS_RECORDS = (b"\x15\x03", b"\x16\x03")  # how a TLS alert and a TLS handshake start

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class FramingError(Exception):
    """A frame is malformed or too large."""


def encode_frame(value: object) -> bytes:
    """Encode one frame. Raises FramingError above MAX_FRAME_BYTES, which means that the caller lacks a size limit."""
    body = _encode(value)
    if len(body) > MAX_FRAME_BYTES:
        raise FramingError(f"a frame of {len(body)} bytes exceeds the limit of {MAX_FRAME_BYTES}")
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def decode_body(body: bytes | bytearray | memoryview) -> object:
    """Decode a frame's body. Raises FramingError."""
    try:
        return _decode(body)
    except (msgspec.DecodeError, RecursionError) as error:
        raise FramingError(f"received a frame that is not valid msgpack: {error}") from None


def body_length(header: bytes | bytearray | memoryview, limit_bytes: int) -> int:
    """Decode a frame's length prefix. Raises FramingError if the length exceeds the limit."""
    length = int.from_bytes(header, "big")
    if length > limit_bytes and bytes(header).startswith(_TLS_RECORDS):
        raise FramingError("the peer uses TLS, but this node does not: set tls_ca, tls_certificate and tls_key")
    if length > limit_bytes:
        raise FramingError(f"an incoming frame of {length} bytes exceeds the limit of {limit_bytes}")
    return length


class FrameReader:
    """Splits a byte stream into frames. The owner may raise `limit_bytes`, the maximum frame size, at any time."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._rest = bytearray()  # an incomplete frame

    def feed(self, data: bytes) -> list[object]:
        """Return the frames that `data` completes. Raises FramingError, discarding earlier frames in `data`."""
        frames: list[object] = []
        rest = self._rest
        if rest:
            rest += data
            source: bytes | bytearray = rest
        else:
            source = data
        position, end = 0, len(source)
        with memoryview(source) as view:
            while end - position >= LENGTH_BYTES:
                start = position + LENGTH_BYTES
                stop = start + body_length(view[position:start], self.limit_bytes)
                if stop > end:
                    break
                frames.append(decode_body(view[start:stop]))
                position = stop
        if source is data:
            rest += data[position:]
        else:
            del rest[:position]
        return frames
