"""`runstate cluster`: how the cluster does, who leads it, and what it may use of a new release."""

from typing import TYPE_CHECKING

from runstate_api.cli.admin import feature_level, status, transfer

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    cluster = commands.add_parser("cluster", help="look at a cluster, hand leadership over, use a new release")
    actions = cluster.add_subparsers(metavar="ACTION", required=True)
    for module in (status, transfer, feature_level):
        module.register(actions)
