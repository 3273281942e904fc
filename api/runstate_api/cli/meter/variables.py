"""The environment variables and placeholders that lead a command's provider clients to the endpoint."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError


@dataclass(frozen=True)
class Provider:
    """A public server, and its variables with what each adds to the URL. The official clients read the first."""

    url: str
    suffixes: Mapping[str, str]

    def is_public(self, url: str) -> bool:
        """Return whether a URL leads to the public server."""
        return f"{url}/".startswith(f"https://{urlsplit(self.url).hostname}/")


# LiteLLM or LangChain read the further names.
PROVIDERS = (
    Provider(
        "https://api.anthropic.com", {"ANTHROPIC_BASE_URL": "", "ANTHROPIC_API_BASE": "", "ANTHROPIC_API_URL": ""}
    ),
    Provider("https://api.openai.com/v1", {"OPENAI_BASE_URL": "", "OPENAI_API_BASE": ""}),
    Provider("https://generativelanguage.googleapis.com", {"GOOGLE_GEMINI_BASE_URL": "", "GEMINI_API_BASE": "/v1beta"}),
)


def provider_urls(environ: Mapping[str, str], flags: Sequence[str]) -> tuple[dict[str, str], list[Provider]]:
    """Return the URL to forward to for each variable, and the providers for which nothing has chosen one.

    `flags` are the values of `--base-url`. An unset variable follows another of its provider, so that a gateway's key
    never goes to the provider itself.
    """
    given = dict(map(_assignment, flags))
    urls: dict[str, str] = {}
    assumed = []
    for provider in PROVIDERS:
        suffixes = provider.suffixes
        chosen = {name: given[name] for name in suffixes if name in given}
        chosen = chosen or {name: url for name in suffixes if (url := environ.get(name, "").strip())}
        base = next((url.rstrip("/").removesuffix(suffixes[name]) for name, url in chosen.items()), provider.url)
        urls |= {name: base + suffix for name, suffix in suffixes.items()} | chosen
        assumed += [] if chosen else [provider]
    return urls | given, assumed


def command_environment(environ: Mapping[str, str], local_urls: Mapping[str, str]) -> dict[str, str]:
    """Return the command's environment, in which a forward proxy does not apply to the endpoint."""
    environment = {**environ, **local_urls}
    if any(name.lower() in ("http_proxy", "https_proxy", "all_proxy") for name in environ):
        for name, other in (("no_proxy", "NO_PROXY"), ("NO_PROXY", "no_proxy")):
            hosts = environ.get(name) or environ.get(other)
            environment[name] = hosts if hosts == "*" else ",".join(filter(None, (hosts, "127.0.0.1")))
    return environment


def command_line(command: Sequence[str], local_urls: Mapping[str, str]) -> list[str]:
    """Return the command with each `{VARIABLE}` replaced. `${VARIABLE}` is left to the shell that it is meant for."""
    placeholder = re.compile(rf"(?<!\$)\{{({'|'.join(local_urls)})\}}")
    return [placeholder.sub(lambda found: local_urls[found[1]], word) for word in command]


def _assignment(text: str) -> tuple[str, str]:
    name, equals, url = text.partition("=")
    if not (equals and name.isidentifier()):
        raise CommandError("--base-url: must be VARIABLE=URL, such as GROQ_BASE_URL=https://api.groq.com", EXIT_USAGE)
    return name, url
