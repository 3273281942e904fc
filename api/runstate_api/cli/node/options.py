"""The options of a node as flags of a command, and the configuration that flags, environment and file give together."""

import argparse
import os
from typing import get_origin

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_cluster.config.node_config import OPTIONS, LoadedConfig, NodeConfig, load_with_origins
from runstate_cluster.config.options import CONFIG_FILE_VARIABLE, ConfigError, Option


def add_node_options(parser: argparse.ArgumentParser) -> None:
    """The flags that `node_config` reads: `--config` and one for every declared option."""
    parser.add_argument("--config", metavar="PATH", help=f"TOML file with the options below [{CONFIG_FILE_VARIABLE}]")
    group = parser.add_argument_group("options of a node", "a flag wins over its variable, the variable over the file")
    for option in OPTIONS.values():
        _add(group, option)


def node_config(arguments: argparse.Namespace) -> NodeConfig:
    """The checked configuration that flags, environment and file give. Raises CommandError with all that is wrong."""
    return node_configured(arguments).config


def node_configured(arguments: argparse.Namespace) -> LoadedConfig:
    """The same, with the origin of each value."""
    try:
        return load_with_origins(arguments.config, os.environ, {name: getattr(arguments, name) for name in OPTIONS})
    except ConfigError as error:
        raise CommandError(
            "the node's options are not right:\n  " + str(error).replace("\n", "\n  "), EXIT_USAGE
        ) from None


def _add(group: "argparse._ArgumentGroup", option: Option) -> None:
    said = f"{option.description} [{option.variable}]"
    if option.type is bool:
        group.add_argument(option.flag, dest=option.name, action=argparse.BooleanOptionalAction, help=said)
        return
    kind = get_origin(option.type) or option.type
    shown = {int: "NUMBER", dict: "ID=ADDRESS,…", list: "LIST", tuple: "LOW,HIGH"}.get(kind, "TEXT")
    group.add_argument(option.flag, dest=option.name, metavar=shown, help=said)
