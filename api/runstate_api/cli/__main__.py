"""Run the `runstate` command as `python -m runstate_api.cli`."""

import sys

from runstate_api.cli import main

sys.exit(main())
