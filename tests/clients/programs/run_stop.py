"""0.3.0: end the run named in the environment, in the way that the argument selects."""

import sys

import runstate

getattr(runstate, sys.argv[1])()
