"""Size limits and timeouts of the HTTP server.

They keep one client from exhausting a node. The replicated state has its own limits and does not rely on these.
"""

from dataclasses import dataclass

BODY_BYTES = 1 << 20
BODY_BYTES_FREE = 131_072  # a body up to this size is always accepted, so other requests cannot block a release or ack
BODIES_BYTES = 256 << 20  # total of all larger bodies, each counted from its first byte until its response
PARSE_BYTES = 65_536  # of large bodies, parsed in one iteration of the event loop; a larger body gets its own iteration
PARSE_BYTES_FREE = 4_096  # a body up to this size is parsed immediately
DIAGNOSED_BYTES = 16_384  # malformed JSON up to this size is parsed again to name the field
BODY_SECONDS = 30.0  # from the headers to the last byte of the body
LINE_BYTES = 16_384  # request line; a key of 512 code points is up to 6,144 bytes when percent-encoded
HEADER_BYTES = 16_384
HEADERS = 100
PIPELINED_BYTES = 131_072  # reading pauses when this much has arrived after the request in progress
CONNECTIONS = 20_000
TLS_HANDSHAKES = 500  # in progress at once
TLS_HANDSHAKE_SECONDS = 10.0
IDLE_SECONDS = 75.0  # idle timeout, before the first request and between requests
HEAD_SECONDS = 10.0  # from the first byte of a request to the end of its headers
READER_SECONDS = 20.0  # a client must read READER_BYTES of a large response in this time, or it is disconnected
READER_BYTES = 32_768
UNREAD_BYTES = 256 << 20  # total of the responses buffered for slow clients
TCP_TIMEOUT_SECONDS = 30.0  # TCP keepalive idle time, and the timeout for unacknowledged data
LINGER_SECONDS = 2.0  # the rest of a rejected body is discarded for this long, so that the client sees the response

LEADER_WAIT_SECONDS = 8.0  # how long a request waits for a leader
QUEUE_SECONDS = 8.0  # how long new work waits for its turn on an overloaded node, unless the client allows less
OPERATION_MS = 10_000  # lease time after which a proposed operation expires: LEADER_WAIT_SECONDS plus a margin
IDLE_DRAIN_SECONDS = 1.0  # how long a draining node keeps an idle connection open for one last request
GRACE_SECONDS = 1.0  # how long a disconnected waiter with an idempotency key keeps its queue position

NESTING = 64  # maximum JSON depth
IDEMPOTENCY_KEY_CHARACTERS = 255
BATCH_OPERATIONS = 256
RETRY_AFTER_SECONDS = (0.05, 30.0)


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """Limits that the operator sets for one node. The fields are node options, and 0 means unlimited.

    Attributes:
        rate_of_key: Requests per second for one API key.
        rate_of_space: Requests per second for one space.
        rate_of_node: Requests per second in total.
        polls_of_key: Concurrent long polls for one API key.
        connections: Concurrent connections in total. It cannot be 0.
        connections_of_address: Concurrent connections from one address.
    """

    rate_of_key: int = 0
    rate_of_space: int = 0
    rate_of_node: int = 0
    polls_of_key: int = 0
    connections: int = CONNECTIONS
    connections_of_address: int = 0
