"""Refuse a command whose calls would bypass the endpoint, or would go to a server that the user has not chosen.

The messages name a setting and its place, but never its value, which may contain a key.
"""

import glob
import os
import re
import subprocess
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.messages import report
from runstate_api.cli.meter import settings
from runstate_api.cli.meter.agents import Agent, agent_named, program_of
from runstate_api.cli.meter.settings import UNREADABLE, Setting
from runstate_api.cli.meter.variables import Provider

VERSION_SECONDS = 30  # a launcher may first download the agent

# What the providers' client libraries read, whichever program uses them.
_ENV_FILES = (".../.env", ".../.env.local")
_MODE_FILES = (".env.development", ".env.development.local", ".env.production", ".env.production.local")
_READ_MODE_FILES = ("bun", "next")
_PROFILES = "${ANTHROPIC_CONFIG_DIR:-~/.config/anthropic}/configs/*.json"
_LIBRARY_SERVERS = {"OPENAI_BASE_URL": "AZURE_OPENAI_ENDPOINT=.", "ANTHROPIC_BASE_URL": "base_url=http"}
_AZURE = "For Azure, pass `--base-url AZURE_OPENAI_ENDPOINT=URL --base-url OPENAI_BASE_URL=URL/openai`"


def check_command(
    command: Sequence[str], environ: Mapping[str, str], metered: Collection[str], assumed: Collection[Provider]
) -> None:
    """Raise CommandError, given the metered variables and the providers whose public server is only assumed."""
    if not command or not command[0]:
        raise CommandError("no command given; add one, as in `runstate meter --budget 5 -- claude`", EXIT_USAGE)
    program, launch = program_of(command)
    agent = agent_named(program)
    environ = {**environ, **{name: f"{{{name}}}" for name in metered}}
    version = Setting("--version", _read_version(launch, environ) if agent.asks_version else "", settings.COMMAND)
    own = list(settings.read(agent.places, environ, command, agent.flags))
    found = [*own, *settings.read([*_ENV_FILES, *_env_files(command), _PROFILES], environ, command, {})]
    found = [each for each in found if each.key != "base_url" or each.place.endswith(".json")]  # only a profile's
    of_modes = list(settings.read(_MODE_FILES, environ, command, {}))
    if program in _READ_MODE_FILES:
        found += of_modes
    _check_readable(found, assumed)
    _check_rules(agent, {each.key: each for each in (*own, version)}.values())
    if not agent.names and program not in _READ_MODE_FILES:
        for problem in _describe_unreadable(of_modes):
            report(f"warning, if the command reads this file: {problem}")
    for provider in assumed:
        if leak := _find_leak(provider, agent, found):
            raise CommandError(leak, EXIT_USAGE)
        if not agent.names and (leak := _find_leak(provider, agent, of_modes)):  # it may be a script that starts one
            report(f"warning, if the command reads this file: {leak}")


def _read_version(launch: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the major and minor version that a program prints as `NAME vVERSION`, or an empty string."""
    try:
        done = subprocess.run(
            [*launch, "--version"], env=environ, stdin=subprocess.DEVNULL, capture_output=True, timeout=VERSION_SECONDS
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    found = re.search(rb"(?<= v)\d+\.\d+", done.stdout)  # a bare number may be the version of a launcher
    return found[0].decode() if found else ""


def _check_readable(found: Iterable[Setting], assumed: Collection[Provider]) -> None:
    """The program's own parser may accept what ours cannot, and find a gateway there whose key it then sends."""
    for problem in _describe_unreadable(found):
        if assumed:
            flags = " ".join(f"--base-url {next(iter(provider.suffixes))}={provider.url}" for provider in assumed)
            raise CommandError(
                f"{problem} It may name another server, whose key the meter would send to the default provider. If it "
                f"does, pass that server's URL with --base-url. For the providers that it leaves alone, pass `{flags}`",
                EXIT_USAGE,
            )
        report(f"warning: {problem} If it names a server, the command may bypass the meter.")


def _describe_unreadable(found: Iterable[Setting]) -> list[str]:
    return sorted({f"failed to read {each.place}: {each.value}" for each in found if each.key == UNREADABLE})


def _check_rules(agent: Agent, effective: Collection[Setting]) -> None:
    for rule in agent.rules:
        if rule.setting is None:
            if not _find(rule.unless, effective):
                raise CommandError(rule.remedy, EXIT_USAGE)
        elif cause := _find(rule.setting, effective):
            group = next(iter(re.findall(rule.setting, f"{cause.key}={cause.value}")))
            if not _find(rule.unless.replace("<1>", re.escape(group)), effective):
                reason = f"its version {cause.value}" if cause.key == "--version" else f"{cause.key} in {cause.place}"
                problem = f"{agent.names[0]} would bypass the meter, because of {reason}"
                raise CommandError(f"{problem}. {rule.remedy}", EXIT_USAGE)


def _find_leak(provider: Provider, agent: Agent, found: Sequence[Setting]) -> str | None:
    """Describe a setting of another server. Our variable hides it, but the program still finds that server's key."""
    variable = next(iter(provider.suffixes))
    signs = [f"({'|'.join(provider.suffixes)})=[^{{]", _LIBRARY_SERVERS.get(variable), agent.servers.get(variable)]
    others = [each for each in found if not provider.is_public(each.value)]
    if cause := _find("|".join(filter(None, signs)), others):
        remedy = _AZURE if "AZURE" in cause.key else f"To use it, pass its URL as `--base-url {variable}=URL`"
        if ".env" in os.path.basename(cause.place):
            remedy += ", and remove it from that file, which some programs prefer to the meter's variable"
        return (
            f"{cause.key} in {cause.place} names another server, whose key the meter would send to {provider.url}. "
            f"{remedy}. Otherwise pass `--base-url {variable}={provider.url}`"
        )
    return None


def _find(pattern: str, found: Iterable[Setting]) -> Setting | None:
    return next((each for each in found if re.match(pattern, f"{each.key}={each.value}")), None)


def _env_files(command: Sequence[str]) -> list[str]:
    """Return the env files that a command names, and those above its scripts, where python-dotenv looks."""
    named = [Path(path).absolute() for word in command[1:] if os.path.isfile(path := word.rpartition("=")[2])]
    above = [directory / ".env" for path in named for directory in settings.upward(path.parent)]
    return [glob.escape(str(path)) for path in (*named, *above) if ".env" in path.name]
