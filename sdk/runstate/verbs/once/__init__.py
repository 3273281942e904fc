"""The `once` verb."""

from runstate.verbs.once.decorator import OnceFunction

__all__ = ["OnceFunction"]
