"""Check the base URLs of providers, and decide which servers a call of `Meter.instrument` covers."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

from runstate.errors import ConfigError

Server = tuple[str, int]  # a host and a port

# `sdk/fixtures/llm_servers.json` specifies these four for both SDKs.
_PUBLIC_HOST = re.compile(
    r"(\w+\.)?api\.openai\.com|api\.(anthropic|deepseek|groq)\.com|openrouter\.ai|api\.together\.xyz"
    r"|api\.(cerebras|fireworks|mistral|perplexity|together|x)\.ai"
    r"|(generativelanguage|([\w-]+-)?aiplatform)\.googleapis\.com|bedrock-runtime\.[\w-]+\.amazonaws\.com"
    r"|[\w-]+\.(openai|services\.ai)\.azure\.com"
)
VARIABLES = (
    "ANTHROPIC_BASE_URL",
    "ANTHROPIC_API_BASE",
    "ANTHROPIC_API_URL",
    "ANTHROPIC_BEDROCK_BASE_URL",
    "ANTHROPIC_VERTEX_BASE_URL",
    "AZURE_OPENAI_ENDPOINT",
    "AZURE_API_BASE",
    "GOOGLE_GEMINI_BASE_URL",
    "GOOGLE_VERTEX_BASE_URL",
    "GEMINI_API_BASE",
    "GROQ_BASE_URL",
    "OPENAI_BASE_URL",
    "OPENAI_API_BASE",
)
# The further servers are metered like those above. They are listed apart, because a history that began before format 4
# has no records of the calls to them.
_FURTHER_HOST = re.compile(
    r"[\w-]+\.cognitiveservices\.azure\.com|mtls-\w+\.api\.openai\.com"
    r"|(claude|aiplatform\.\w+\.rep)\.googleapis\.com"
    r"|(bedrock-mantle|aws-external-anthropic)\.[\w-]+\.api\.aws|bedrock-runtime-fips\.[\w-]+\.amazonaws\.com"
)
FURTHER_VARIABLES = (
    "ANTHROPIC_AWS_BASE_URL",
    "ANTHROPIC_BEDROCK_MANTLE_BASE_URL",
    "ANTHROPIC_FOUNDRY_BASE_URL",
    "ANTHROPIC_GOOGLE_CLOUD_BASE_URL",
    "AWS_BEDROCK_BASE_URL",
)

ENDPOINTS: set[Server] = set()  # the open endpoints of this process, which meter their own calls


def check_url(url: object, what: str) -> str:
    """Return a provider's base URL without its trailing slash. The error omits the URL, which may contain a key."""
    try:
        parts = urlsplit(url if isinstance(url, str) else "")
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        valid = False
    if not valid or "@" in parts.netloc or any(each in "?#" or each.isspace() for each in str(url)):
        raise ConfigError(
            f"{what}: must be a provider's base URL without credentials or a query, such as 'https://api.openai.com/v1'"
        )
    return str(url).rstrip("/")


def server_of(url: str) -> Server:
    """Return the server of a URL. Raises ValueError if its port is invalid."""
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)


def further_paths_on(server: Server) -> tuple[str, ...]:
    """Like `Coverage.paths_on`, for the further servers. They go to the meter that names no server."""
    if _FURTHER_HOST.fullmatch(server[0]):
        return ("/",)
    urls = tuple(filter(None, map(os.environ.get, FURTHER_VARIABLES)))
    return Coverage(urls).paths_on(server) if urls else ()


@dataclass(frozen=True)
class Coverage:
    """The servers of some base URLs or, without any, the public providers and the URLs in their variables."""

    urls: tuple[str, ...]

    def paths_on(self, server: Server) -> tuple[str, ...]:
        """Return the paths of its base URLs on a server. There are none if it does not cover that server."""
        if not self.urls and _PUBLIC_HOST.fullmatch(server[0]):
            return ("/",)
        return tuple(path for each, path in self._bases() if each == server)

    def shared_with(self, other: Coverage) -> str | None:
        """Return the name of a server that both cover, or None."""
        if not (self.urls or other.urls):
            return "the public providers"
        servers = (server for server, _ in (*self._bases(), *other._bases()))
        return next((server[0] for server in servers if self.paths_on(server) and other.paths_on(server)), None)

    def _bases(self) -> Iterator[tuple[Server, str]]:
        """Read the variables each time, because many frameworks load a `.env` file only when they are imported."""
        for url in self.urls or filter(None, map(os.environ.get, VARIABLES)):
            with suppress(ValueError):  # no request can go to such a URL
                yield server_of(url.strip()), urlsplit(url.strip()).path.rstrip("/") + "/"
