"""Encode the binary event stream of AWS."""

import base64
import json
import struct
import zlib

CONTENT_TYPE = "application/vnd.amazon.eventstream"


def frame(kind, payload):
    """Return one frame. A kind that ends in "Exception" is an error, and "chunk" wraps an event of InvokeModel."""
    role = "exception" if kind.endswith("Exception") else "event"
    if kind == "chunk":
        payload = {"bytes": base64.b64encode(json.dumps(payload).encode()).decode()}
    headers = b"\x01n\x04\x00\x00\x00\x07"  # a header that is not a string
    for name, value in ((f":{role}-type", kind), (":message-type", role)):
        headers += bytes([len(name)]) + name.encode() + struct.pack(">BH", 7, len(value)) + value.encode()
    content = json.dumps(payload).encode()
    prelude = struct.pack(">II", 16 + len(headers) + len(content), len(headers))
    message = prelude + struct.pack(">I", zlib.crc32(prelude)) + headers + content
    return message + struct.pack(">I", zlib.crc32(message))
