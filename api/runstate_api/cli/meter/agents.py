"""What is known about each agent: where its settings are, and which of them would bypass the endpoint.

The table was made with Claude Code 2.1.358, Codex 0.177, Gemini CLI 0.72, opencode 1.19 and 2.2, and aider 0.86.
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from runstate_api.cli.meter.settings import COMMAND, ENVIRONMENT, NamedFile

# A launcher, or one of its subcommands, flags, numbers and variables.
_BEFORE_THE_NAME = re.compile(
    r"npx|bunx|pnpm|python[\d.]*|poetry|uvx?|pipx|env|nice|timeout|run|exec|tool|dlx|[-\d].*|\w+=.*"
)
_PACKAGE_RUNNERS = (("npm", "exec"), ("yarn", "dlx"))  # otherwise these run a script, which may set up its agent


@dataclass(frozen=True)
class Rule:
    """A reason not to start an agent. Its patterns match the start of `KEY=VALUE`, for the settings that take effect.

    A metered variable has its name in braces as its value, so a URL that bypasses the endpoint starts with `http`.

    Attributes:
        setting: The pattern of a setting that bypasses the endpoint, or None if the agent always needs `unless`.
        remedy: What the user should do.
        unless: The pattern of a setting that repairs it. `<1>` stands for the first group of `setting`.
    """

    setting: str | None
    remedy: str
    unless: str = "(?!)"  # nothing


@dataclass(frozen=True)
class Agent:
    """An agent's command.

    Attributes:
        names: Those of the command and of its package.
        places: Where `settings.read` finds its settings. A later one takes precedence.
        rules: The reasons not to start it.
        flags: The key that each relevant flag sets.
        servers: For a provider's variable, the pattern of the agent's own settings that choose another server.
        asks_version: Whether its rules need the setting `--version`, which is the version that it prints.
    """

    names: tuple[str, ...] = ()
    places: tuple[str | NamedFile, ...] = (ENVIRONMENT,)
    rules: tuple[Rule, ...] = ()
    flags: Mapping[str, str] = field(default_factory=dict)
    servers: Mapping[str, str] = field(default_factory=dict)
    asks_version: bool = False


_VERTEX_IS_METERED = r"GOOGLE_VERTEX_BASE_URL=\{"
_OPENCODE_2 = r"--version=(?![01]\.|$)"
_ROUTE_OPENCODE = (
    "From version 2, it ignores the variables. Pass the provider's URL as `--base-url VARIABLE=URL`, and set "
    'provider.NAME.options.baseURL to "{env:VARIABLE}"'
)


def _opencode_files(directory: str) -> tuple[str, str]:
    return f"{directory}/opencode.json", f"{directory}/opencode.jsonc"


AGENTS = (
    Agent(
        ("claude", "claude-code"),
        (
            ENVIRONMENT,
            "${CLAUDE_CONFIG_DIR:-~}/.claude.json",
            "${CLAUDE_CONFIG_DIR:-~/.claude}/settings.json",
            ".claude/settings.json",
            ".../.claude/settings.local.json",
            NamedFile("${settings}", "JSON"),
            COMMAND,
            "/etc/claude-code/managed-settings.json",
            "/etc/claude-code/managed-settings.d/*.json",
            "/Library/Application Support/ClaudeCode/managed-settings.json",
        ),
        (
            Rule(
                "ANTHROPIC_BASE_URL=http",
                "Pass that URL as `--base-url ANTHROPIC_BASE_URL=URL`, and override the settings with "
                """`claude --settings '{"env":{"ANTHROPIC_BASE_URL":"{ANTHROPIC_BASE_URL}"}}' ...`. """
                "Nothing overrides managed settings",
            ),
            Rule(
                "CLAUDE_CODE_USE_(?:ANTHROPIC_)?(BEDROCK|VERTEX|FOUNDRY|MANTLE|AWS|GOOGLE_CLOUD)=(?i:1|true|yes|on)",
                "Turn it off, or meter that platform's variable, as in `--base-url ANTHROPIC_BEDROCK_BASE_URL=URL`",
                unless=r"ANTHROPIC_\w*<1>_BASE_URL=\{",
            ),
        ),
        flags={"--settings": "settings"},
    ),
    Agent(
        ("codex",),
        (
            ENVIRONMENT,
            "/etc/codex/config.toml",
            "${CODEX_HOME:-~/.codex}/config.toml",
            "${CODEX_HOME:-~/.codex}/${profile}.config.toml",
            COMMAND,
        ),
        (
            Rule(
                "model_provider=(?!openai$)(.*)",
                "Pass that provider's URL as `--base-url OPENAI_BASE_URL=URL`, and start it as "
                "`codex -c 'model_providers.NAME.base_url={OPENAI_BASE_URL}' ...`",
                unless=r"model_providers\.<1>(\.base_url=\{|=.*\{\w+\})",
            ),
            Rule(
                None,
                "codex ignores OPENAI_BASE_URL, so it would not be metered. Start it as "
                "`codex -c 'openai_base_url={OPENAI_BASE_URL}' ...`",
                unless=r"openai_base_url=\{|model_provider=(?!openai$)",
            ),
        ),
        flags={"-p": "profile", "--profile": "profile"},
        servers={"OPENAI_BASE_URL": "openai_base_url=http|model_provider=(?!openai$)"},
    ),
    Agent(
        ("gemini", "gemini-cli"),
        (
            "${GEMINI_CLI_HOME:-~}/.env",
            "${GEMINI_CLI_HOME:-~}/.gemini/.env",
            ".../.gemini/.env",
            ENVIRONMENT,
            NamedFile("${GEMINI_CLI_SYSTEM_DEFAULTS_PATH:-/etc/gemini-cli/system-defaults.json}", "JSON"),
            "${GEMINI_CLI_HOME:-~}/.gemini/settings.json",
            ".gemini/settings.json",
            NamedFile("${GEMINI_CLI_SYSTEM_SETTINGS_PATH:-/etc/gemini-cli/settings.json}", "JSON"),
        ),
        (
            Rule(
                r"security\.auth\.selectedType=(oauth-personal|vertex-ai|compute-default-credentials|cloud-shell)",
                'Set it to "gemini-api-key"',
                unless=_VERTEX_IS_METERED,
            ),
            Rule(
                None,
                "gemini rejects a base URL unless its kind of login is set. In ~/.gemini/settings.json, set "
                'security.auth.selectedType: {"security": {"auth": {"selectedType": "gemini-api-key"}}}',
                unless=rf"security\.auth\.(selectedType=.|useExternal=true)|{_VERTEX_IS_METERED}",
            ),
        ),
    ),
    Agent(
        ("opencode", "opencode-ai", "opencode2", "@opencode/cli"),
        (
            ENVIRONMENT,
            "${XDG_CONFIG_HOME:-~/.config}/opencode/config.json",
            *_opencode_files("${XDG_CONFIG_HOME:-~/.config}/opencode"),
            NamedFile("${OPENCODE_CONFIG}", "JSON"),
            *_opencode_files("..."),
            *_opencode_files(".../.opencode"),
            *_opencode_files("~/.opencode"),
            *_opencode_files("${OPENCODE_CONFIG_DIR}"),
            "$OPENCODE_CONFIG_CONTENT",
            *_opencode_files("/etc/opencode"),
            COMMAND,
        ),
        (
            # Version 2 also reads `provider.NAME.options` under the name `providers.NAME.settings`.
            Rule(
                r"providers?\.(openai|anthropic|google)\.\w+\.baseURL=http",
                'Pass that URL as `--base-url VARIABLE=URL`, and set it to "{env:VARIABLE}"',
            ),
            Rule(
                "model=(?!openai/|anthropic/)([^/]*)",
                "Pass its provider's URL as `--base-url VARIABLE=URL`, and set provider.NAME.options.baseURL to "
                '"{env:VARIABLE}"',
                unless=r"providers?\.<1>\.\w+\.baseURL=\{env:",
            ),
            Rule(
                r"providers?\.[^.]+\.(\w+\.baseURL|api)=http",
                "Choose a model of another provider with -m, or pass that URL as `--base-url VARIABLE=URL`, and set "
                'it to "{env:VARIABLE}"',
                unless="model=.",
            ),
            Rule(
                _OPENCODE_2,
                "Its background service would outlive the meter, so add --standalone",
                unless="--standalone=",
            ),
            Rule(_OPENCODE_2, _ROUTE_OPENCODE, unless=r"providers?\.[^.]+\.\w+\.baseURL=\{env:"),
            Rule("model=([^/]*)", _ROUTE_OPENCODE, unless=r"--version=([01]\.|$)|providers?\.<1>\.\w+\.baseURL=\{env:"),
        ),
        flags={"-m": "model", "--model": "model", "--standalone": "--standalone"},
        asks_version=True,
        servers={
            "OPENAI_BASE_URL": r"providers?\.(openai\.\w+\.baseURL=|.*=\{env:OPENAI_(BASE|API_BASE))",
            "ANTHROPIC_BASE_URL": r"providers?\.(anthropic\.\w+\.baseURL=|.*=\{env:ANTHROPIC_(BASE|API_BASE))",
            "GOOGLE_GEMINI_BASE_URL": r"providers?\.(google\.\w+\.baseURL=|.*=\{env:\w*GEMINI\w*_BASE)",
        },
    ),
    Agent(
        ("aider", "aider-chat"),
        (
            ENVIRONMENT,
            "~/.aider.conf.yml",
            ".../.aider.conf.yml",
            NamedFile("${config}", "YAML"),
            "~/.env",
            ".../.env",
            "${env-file}",
            COMMAND,
        ),
        (
            Rule(
                "(OPENAI_BASE_URL|ANTHROPIC_API_BASE|GEMINI_API_BASE)=http",
                "Pass that URL as `--base-url VARIABLE=URL`, and start it as "
                "`aider --set-env 'VARIABLE={VARIABLE}' ...`",
            ),
        ),
        flags={"-c": "config", "--config": "config", "--env-file": "env-file", "--openai-api-base": "openai-api-base"},
        servers={"OPENAI_BASE_URL": "(openai-api-base|AIDER_OPENAI_API_BASE)=http"},
    ),
)


def program_of(command: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the name of the program that a command starts, maybe through a launcher, and the words up to that."""
    for at, word in enumerate(command):
        name = word if "=" in word else os.path.basename(word).partition("@")[0]
        if not (_BEFORE_THE_NAME.fullmatch(name) or (name, *command[at + 1 : at + 2]) in _PACKAGE_RUNNERS):
            if name == "cli":  # only its scope identifies such a package
                name = f"{os.path.dirname(word)}/cli"
            return name, command[: at + 1]
    return "", command


def agent_named(name: str) -> Agent:
    """Return the agent that has a name, or an empty one."""
    return next((agent for agent in AGENTS if name in agent.names), Agent())
