"""The settings of the MCP server and of the check command."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path

from runstate.config import DEFAULT_ENDPOINT, DISCOVER_VARIABLE, Options, parse_discover_nodes, resolve
from runstate.config import env_file as _env_file
from runstate.errors import ConfigError, ValidationError

DEFAULT_RUN = "mcp"  # not the SDK's `default`, which any script that calls `runstate.finish()` would end
REQUEST_SECONDS = 10.0  # outlasts a leader election, and leaves time to report an outage before the client gives up
NAME_CHARACTERS = 200
RUN_CHARACTERS = 256  # the cluster's limit


@dataclass(frozen=True)
class Settings:
    """The options of the command.

    Attributes:
        env_file: A file with the cluster's address and key, which replaces the environment's.
        run: The name of the run, or None for `RUNSTATE_RUN`.
        agent: The name of the agent when a call gives none, or None to generate one.
        root: The directory that relative paths start from, or None for the working directory.
        lease_seconds: How long a killed server's leases last, or None for the default.
        idle_seconds: The time without activity after which an agent's leases are released.
        repository: The repository that has its own run for everything but locks, or None to use one run.
    """

    env_file: Path | None = None
    run: str | None = None
    agent: str | None = None
    root: Path | None = None
    lease_seconds: int | None = None
    idle_seconds: float = 1800.0
    repository: str | None = None

    def run_names(self, shared: str) -> list[str]:
        """Return the name of the run for locks, followed by that of the repository's run if it has one."""
        if self.repository is None:
            return [shared]
        name = f"{shared}:{self.repository}"
        if len(name) > RUN_CHARACTERS:
            name = f"{name[: RUN_CHARACTERS - 17]}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"
        return [shared, name]

    def client_options(self, holder: str) -> Options:
        """Read the connection settings as they are now, since the cluster may start later. Raises ConfigError."""
        file = {} if self.env_file is None else _read_env_file(self.env_file)
        run = self.run or file.get("RUNSTATE_RUN") or os.environ.get("RUNSTATE_RUN", "").strip() or DEFAULT_RUN
        options = Options(run=run, holder=holder, timeout=REQUEST_SECONDS)
        if file:
            options = options.changed(
                api_key=file["RUNSTATE_API_KEY"],
                space_id=file["RUNSTATE_SPACE_ID"],
                endpoints=file.get("RUNSTATE_ENDPOINTS") or file.get("RUNSTATE_BASE_URL") or DEFAULT_ENDPOINT,
                ca_file=file.get("RUNSTATE_CA_FILE"),
                proxy=file.get("RUNSTATE_PROXY"),
            )
        try:
            if DISCOVER_VARIABLE in file:
                options = options.changed(discover_nodes=parse_discover_nodes(None, file[DISCOVER_VARIABLE]))
            config = resolve(options)
        except ConfigError as error:
            if file:
                raise ConfigError(f"invalid settings for --env-file {self.env_file}: {error}") from None
            raise ConfigError(
                f"{str(error).rstrip('.')}. MCP clients do not pass on RUNSTATE_* variables, so add --env-file with "
                "the absolute path of .runstate/env to the server's arguments."
            ) from None
        return options.changed(
            api_key=config.api_key,
            space_id=config.space_id,
            endpoints=config.endpoints,
            ca_file=config.ca_file,
            discover_nodes=config.discover_nodes,
        )


def _read_env_file(path: Path) -> dict[str, str]:
    file = _env_file.read(path, also=("RUNSTATE_RUN", "RUNSTATE_PROXY"))
    for name in ("RUNSTATE_API_KEY", "RUNSTATE_SPACE_ID"):
        if name not in file:
            cause = f"has no {name}" if path.exists() else "does not exist"
            raise ConfigError(
                f"--env-file {path} {cause}. Start a cluster with `runstate up`, which writes .runstate/env, or "
                "correct the path."
            )
    return file


def check_name(text: str, what: str) -> str:
    """Return a name without surrounding whitespace. Raises ValidationError."""
    name = text.strip()
    if not (0 < len(name) <= NAME_CHARACTERS and name.isprintable()):
        raise ValidationError(f"{what}: must be one line of 1 to {NAME_CHARACTERS} characters, not {text!r:.80}")
    return name
