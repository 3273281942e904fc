"""`python -m runstate_api.cli` is the `runstate` command."""

import sys

from runstate_api.cli import main

sys.exit(main())
