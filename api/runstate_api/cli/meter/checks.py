"""Refuse a command whose calls would bypass the endpoint, or would go to a server that the user has not chosen.

The messages name a setting and its place, but never its value, which may contain a key.
"""

import glob
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.meter import settings
from runstate_api.cli.meter.agents import Agent, agent_of
from runstate_api.cli.meter.settings import Setting
from runstate_api.cli.meter.variables import Provider

# What the providers' client libraries read, whichever program uses them.
_ENV_FILES = (".../.env", ".../.env.local")
_PROFILES = "${ANTHROPIC_CONFIG_DIR:-~/.config/anthropic}/configs/*.json"
_LIBRARY_SERVERS = {"OPENAI_BASE_URL": "AZURE_OPENAI_ENDPOINT=.", "ANTHROPIC_BASE_URL": "base_url=http"}
_AZURE = "For Azure, pass `--base-url AZURE_OPENAI_ENDPOINT=URL --base-url OPENAI_BASE_URL=URL/openai`"


def check_command(
    command: Sequence[str], environ: Mapping[str, str], metered: Collection[str], assumed: Iterable[Provider]
) -> None:
    """Raise CommandError, given the metered variables and the providers whose public server is only assumed."""
    if not command or not command[0]:
        raise CommandError("no command given; add one, as in `runstate meter --budget 5 -- claude`", EXIT_USAGE)
    agent, environ = agent_of(command), {**environ, **{name: f"{{{name}}}" for name in metered}}
    own = list(settings.read(agent.places, environ, command, agent.flags))
    _check_rules(agent, {each.key: each for each in own}.values())
    found = [*own, *settings.read([*_ENV_FILES, *_env_files(command), _PROFILES], environ, command, {})]
    found = [each for each in found if each.key != "base_url" or each.place.endswith(".json")]  # only a profile's
    for provider in assumed:
        _check_target(provider, agent, found)


def _check_rules(agent: Agent, effective: Collection[Setting]) -> None:
    for rule in agent.rules:
        if rule.setting is None:
            if not _find(rule.unless, effective):
                raise CommandError(rule.remedy, EXIT_USAGE)
        elif cause := _find(rule.setting, effective):
            group = next(iter(re.findall(rule.setting, f"{cause.key}={cause.value}")))
            if not _find(rule.unless.replace("<1>", re.escape(group)), effective):
                problem = f"{agent.names[0]} would bypass the meter, because of {cause.key} in {cause.place}"
                raise CommandError(f"{problem}. {rule.remedy}", EXIT_USAGE)


def _check_target(provider: Provider, agent: Agent, found: Sequence[Setting]) -> None:
    """Our variable hides such a setting, but the program still finds the key that belongs to it."""
    variable = next(iter(provider.suffixes))
    signs = [f"({'|'.join(provider.suffixes)})=[^{{]", _LIBRARY_SERVERS.get(variable), agent.servers.get(variable)]
    others = [each for each in found if not provider.is_public(each.value)]
    if cause := _find("|".join(filter(None, signs)), others):
        remedy = _AZURE if "AZURE" in cause.key else f"To use it, pass its URL as `--base-url {variable}=URL`"
        if ".env" in os.path.basename(cause.place):
            remedy += ", and remove it from that file, which some programs prefer to the meter's variable"
        raise CommandError(
            f"{cause.key} in {cause.place} names another server, whose key the meter would send to {provider.url}. "
            f"{remedy}. Otherwise pass `--base-url {variable}={provider.url}`",
            EXIT_USAGE,
        )


def _find(pattern: str, found: Iterable[Setting]) -> Setting | None:
    return next((each for each in found if re.match(pattern, f"{each.key}={each.value}")), None)


def _env_files(command: Sequence[str]) -> list[str]:
    """Return the env files that a command names, and those above its scripts, where python-dotenv looks."""
    named = [Path(path).absolute() for word in command[1:] if os.path.isfile(path := word.rpartition("=")[2])]
    above = [directory / ".env" for path in named for directory in settings.upward(path.parent)]
    return [glob.escape(str(path)) for path in (*named, *above) if ".env" in path.name]
