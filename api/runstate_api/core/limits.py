"""Bounds of the HTTP front, in one place.

None of them protects the replicated state, which has its own; they keep one client from using up a node.
"""

from __future__ import annotations

from dataclasses import dataclass

BODY_BYTES = 1 << 20
BODY_BYTES_FREE = 131_072  # up to which a body is always taken, so that no hand-back is refused for others' bodies
BODIES_BYTES = 256 << 20  # of all larger bodies that a node holds at once, while they come and until they are answered
PARSE_BYTES = 65_536  # of large bodies, parsed in one iteration of the event loop; a larger body gets its own iteration
PARSE_BYTES_FREE = 4_096  # a body up to this size is parsed at once
DIAGNOSED_BYTES = 16_384  # malformed JSON up to this size is parsed again to name the field
BODY_SECONDS = 30.0  # from the headers to the last byte of the body
LINE_BYTES = 16_384  # of the request line: a key of 512 code points is up to 6,144 bytes when percent-encoded
HEADER_BYTES = 16_384
HEADERS = 100
PIPELINED_BYTES = 131_072  # received behind a request in progress, after which the node stops reading the connection
CONNECTIONS = 20_000
TLS_HANDSHAKES = 500  # of TLS that are under way at once
TLS_HANDSHAKE_SECONDS = 10.0  # from the connection to the end of the greeting
IDLE_SECONDS = 75.0  # of a connection between two requests, and before the first one
HEAD_SECONDS = 10.0  # from the first byte of a request to the end of its headers
READER_SECONDS = 20.0  # in which a client must take READER_BYTES of a large answer, or else it loses the connection
READER_BYTES = 32_768
UNREAD_BYTES = 256 << 20  # of answers that their readers are slow to take, all together
TCP_TIMEOUT_SECONDS = (
    30.0  # for which the kernel waits for a sign of a client that has got something, or that says nothing
)
LINGER_SECONDS = 2.0  # for which the rest of a refused body is read and dropped, so that its sender sees the answer

LEADER_WAIT_SECONDS = 8.0  # for which a request waits for a leader, see the wire contract, "Writes"
OPERATION_MS = 10_000  # lease time after which an operation must not be applied any more; HOLD_SECONDS and some slack
IDLE_DRAIN_SECONDS = (
    1.0  # for which a node that stops still answers on connections that it has, and closes each with it
)
GRACE_SECONDS = 1.0  # for which a place in a line is kept for a client that comes back with its idempotency key

NESTING = 64  # of JSON
IDEMPOTENCY_KEY_CHARACTERS = 255
BATCH_OPERATIONS = 256
RETRY_AFTER_SECONDS = (0.05, 30.0)


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """What the operator of a node bounds; 0 for no bound.

    rate_of_…: requests a second. polls_of_key: its requests that wait at once. connections_of_address: at once.
    """

    rate_of_key: int = 0
    rate_of_space: int = 0
    rate_of_node: int = 0
    polls_of_key: int = 0
    connections: int = CONNECTIONS
    connections_of_address: int = 0
