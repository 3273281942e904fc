"""A minimal gRPC client: unary calls over HTTP/2 without TLS, and the part of Protocol Buffers that they need.

It does not decode response headers. A server sends a message only if a unary call succeeds, so a stream that ends
without one has failed. Requests must be small, because the client ignores the server's flow-control window.
"""

import struct

from ops.bench.framework.connection import Connection
from ops.bench.framework.load import UnexpectedResponse

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM = _ACK = 0x1
_END_HEADERS = 0x4
_FRAME_HEADER = struct.Struct(">IBI")  # length and type, flags, stream
_MESSAGE_PREFIX = struct.Struct(">?I")  # compressed, length
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_RECEIVE_WINDOW = 1 << 30  # more than a connection receives in a turn, so it is never extended
_STATIC_TABLE_SIZE = 61  # HPACK numbers the dynamic entries after these, newest first


class GrpcConnection(Connection[bytes]):
    """Makes one call at a time."""

    def __init__(self) -> None:
        self._stream = -1
        self._received = self._message = b""
        self._header_table: list[tuple[str, str]] = []
        self._header_blocks: dict[str, bytes] = {}
        # Control frames travel with the next request, which saves both sides a system call.
        self._unsent = (
            _PREFACE + _frame(_SETTINGS, 0, 0, b"") + _frame(_WINDOW_UPDATE, 0, 0, _RECEIVE_WINDOW.to_bytes(4))
        )

    async def call(self, method: str, request: bytes) -> dict[int, int | bytes]:
        """Call a method, and return the response's fields by number. Raises UnexpectedResponse if the call fails."""
        self._stream += 2
        headers = _frame(_HEADERS, _END_HEADERS, self._stream, self._header_block(method))
        data = _frame(_DATA, _END_STREAM, self._stream, _MESSAGE_PREFIX.pack(False, len(request)) + request)
        frames, self._unsent, self._message = self._unsent + headers + data, b"", b""
        message = await self.exchange(frames)
        if not message:
            raise UnexpectedResponse(f"{method} failed")
        return decode(message[_MESSAGE_PREFIX.size :])

    def data_received(self, data: bytes) -> None:
        buffer, start = self._received + data, 0
        while (payload := start + _FRAME_HEADER.size) <= len(buffer):
            length_and_type, flags, stream = _FRAME_HEADER.unpack_from(buffer, start)
            end = payload + (length_and_type >> 8)
            if end > len(buffer):
                break
            self._on_frame(length_and_type & 0xFF, flags, stream, buffer[payload:end])
            start = end
        self._received = buffer[start:]

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _DATA:
            self._message += payload
        elif kind == _HEADERS and flags & _END_STREAM:
            self.respond(self._message)
        elif kind in (_PING, _SETTINGS) and not flags & _ACK:
            self._unsent += _frame(kind, _ACK, 0, payload if kind == _PING else b"")
        elif kind == _GOAWAY or (kind == _RST_STREAM and stream == self._stream):
            self.fail(UnexpectedResponse(f"the server aborted the call: {payload!r}"))

    def _header_block(self, method: str) -> bytes:
        """Encode the headers with HPACK. As in gRPC's own clients, a header that was sent before takes one byte."""
        if block := self._header_blocks.get(method):
            return block
        headers = [(":method", "POST"), (":scheme", "http"), (":path", method), (":authority", "localhost")]
        headers += [("content-type", "application/grpc"), ("te", "trailers")]
        block, table = b"", self._header_table
        for header in headers:
            if header in table:
                block += bytes([0x80 | _STATIC_TABLE_SIZE + len(table) - table.index(header)])
            else:
                block += b"\x40" + b"".join(bytes([len(text)]) + text.encode() for text in header)
                table.append(header)
                self._header_blocks.clear()  # a new entry renumbers the others
        if len(block) == len(headers):
            self._header_blocks[method] = block
        return block


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def encode(fields: dict[int, int | bytes]) -> bytes:
    """Encode a message from its fields by number. A nested message is given as bytes."""
    return b"".join(
        _varint(number << 3) + _varint(value)
        if isinstance(value, int)
        else _varint(number << 3 | 2) + _varint(len(value)) + value
        for number, value in fields.items()
    )


def decode(message: bytes) -> dict[int, int | bytes]:
    """Decode a message that has only varint and length-delimited fields. Of a repeated field, the last value stays."""
    fields: dict[int, int | bytes] = {}
    position = 0
    while position < len(message):
        tag, position = _read_varint(message, position)
        value, position = _read_varint(message, position)
        if tag & 7 == 2:
            fields[tag >> 3] = message[position : position + value]
            position += value
        else:
            fields[tag >> 3] = value
    return fields


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    value = shift = 0
    while (byte := data[position]) & 0x80:
        value |= (byte & 0x7F) << shift
        position, shift = position + 1, shift + 7
    return value | byte << shift, position + 1
