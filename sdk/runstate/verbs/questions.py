"""The module under which earlier releases have pickled a `Question`."""

from runstate.verbs.jobs import Question as Question
