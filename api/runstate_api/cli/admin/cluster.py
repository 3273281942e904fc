"""`runstate cluster`: group the status, leadership transfer and feature level commands."""

from runstate_api.cli.admin import feature_level, status, transfer
from runstate_api.cli.core.types import Commands


def register(commands: Commands) -> None:
    cluster = commands.add_parser("cluster", help="show the status or the feature level, or transfer leadership")
    actions = cluster.add_subparsers(metavar="ACTION", required=True)
    for module in (status, transfer, feature_level):
        module.register(actions)
