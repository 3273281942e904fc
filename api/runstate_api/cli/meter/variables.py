"""The environment variables and placeholders that lead a command's provider clients to the endpoint."""

import os
import re
from collections.abc import Mapping, Sequence

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

# The official clients read the first name, and LiteLLM or LangChain the second.
PROVIDERS = {
    "https://api.anthropic.com": ("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE"),
    "https://api.openai.com/v1": ("OPENAI_BASE_URL", "OPENAI_API_BASE"),
    "https://generativelanguage.googleapis.com": ("GOOGLE_GEMINI_BASE_URL",),
}


def provider_urls(environ: Mapping[str, str], flags: Sequence[str]) -> dict[str, str]:
    """Return the URL to forward to for each variable. `flags` are the values of `--base-url`.

    An unset variable follows the other one of its provider, so that a gateway's key never goes to the provider itself.
    """
    given = dict(map(_assignment, flags))
    urls: dict[str, str] = {}
    for default, names in PROVIDERS.items():
        flagged = [given[name] for name in names if name in given]
        found = {name: url for name in names if (url := environ.get(name, "").strip()) and not flagged}
        urls |= dict.fromkeys(names, next(iter([*flagged, *found.values(), default]))) | found
    return urls | given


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


def check_command(command: Sequence[str]) -> None:
    """Raise CommandError for a command that is missing, or known to bypass the endpoint."""
    if not command or not command[0]:
        raise CommandError("no command given; add one, as in `runstate meter --budget 5 -- claude`", EXIT_USAGE)
    if os.path.basename(command[0]) == "codex" and not any("base_url" in word for word in command):
        raise CommandError(
            "codex ignores OPENAI_BASE_URL, so it would not be metered. Start it as "
            "`codex -c 'openai_base_url={OPENAI_BASE_URL}' ...`",
            EXIT_USAGE,
        )


def _assignment(text: str) -> tuple[str, str]:
    name, equals, url = text.partition("=")
    if not (equals and name.isidentifier()):
        raise CommandError("--base-url: must be VARIABLE=URL, such as GROQ_BASE_URL=https://api.groq.com", EXIT_USAGE)
    return name, url
