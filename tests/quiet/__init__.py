"""Check that a correct program stays quiet: start it with `showing_warnings`, and pass its output to `assert_quiet`."""

import os
import re
from collections.abc import Mapping
from pathlib import Path

# Expected of an example whose provider is a mock, because the price list does not know that host.
MOCK_HOST = r"meter '\w+': 'host=127\.0\.0\.1' "
# Expected while a node is killed. Which of them appear depends on how long the election takes.
FAILOVER = r"retrying|Trying again|request failed|got no response|was lost: |LeaseLostError|UnavailableError"
# What `runstate up -- COMMAND` prints when it starts a cluster.
LOCAL_CLUSTER = r"runstate: (starting|bootstrapping|waiting|web console)"
# Any worker says why it stops.
_STOPPING = r"worker of queue '[^']+' is stopping because"
# The SDKs' loggers, and the warnings of Python and Node.
_WARNING = re.compile(r"(?:runstate|\w*Warning): .*")


def showing_warnings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which Python prints every warning of the `runstate` logger to stderr."""
    paths = [str(Path(__file__).with_name("startup")), environ.get("PYTHONPATH")]
    return {**environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def assert_quiet(output: str, *expected: str) -> list[str]:
    """Return the warnings in a program's output, and fail if one matches none of the patterns.

    An expected warning may be absent, because many depend on timing.
    """
    warnings = _WARNING.findall(output)
    unexpected = [text for text in warnings if not any(re.search(each, text) for each in (_STOPPING, *expected))]
    assert not unexpected, "\n".join(["Fix these warnings, or declare them as expected:", *unexpected])
    return warnings
