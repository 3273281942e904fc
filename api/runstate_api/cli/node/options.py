"""Expose the node options as flags, and load a configuration from flags, the environment and a file."""

import argparse
import os
from typing import get_origin

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_cluster.config.node_config import OPTIONS, LoadedConfig, NodeConfig, load_with_origins
from runstate_cluster.config.options import CONFIG_FILE_VARIABLE, ConfigError, Option


def add_node_options(parser: argparse.ArgumentParser) -> None:
    """Add `--config` and one flag for each node option."""
    parser.add_argument("--config", metavar="PATH", help=f"TOML file with node options [{CONFIG_FILE_VARIABLE}]")
    group = parser.add_argument_group("node options", "Flags override environment variables, which override the file.")
    for option in OPTIONS.values():
        _add(group, option)


def node_config(arguments: argparse.Namespace) -> NodeConfig:
    """Load and validate the configuration. Raises CommandError listing every problem."""
    return node_config_with_origins(arguments).config


def node_config_with_origins(arguments: argparse.Namespace) -> LoadedConfig:
    """Like `node_config`, but also return the source of each value."""
    try:
        return load_with_origins(arguments.config, os.environ, {name: getattr(arguments, name) for name in OPTIONS})
    except ConfigError as error:
        raise CommandError("invalid node configuration:\n  " + str(error).replace("\n", "\n  "), EXIT_USAGE) from None


def _add(group: argparse._ArgumentGroup, option: Option) -> None:
    help_text = f"{option.description} [{option.variable}]"
    if option.type is bool:
        group.add_argument(option.flag, dest=option.name, action=argparse.BooleanOptionalAction, help=help_text)
        return
    kind = get_origin(option.type) or option.type
    metavar = {int: "NUMBER", dict: "ID=ADDRESS,…", list: "LIST", tuple: "LOW,HIGH"}.get(kind, "TEXT")
    group.add_argument(option.flag, dest=option.name, metavar=metavar, help=help_text)
