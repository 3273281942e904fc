"""The `runstate` command, except that it bootstraps a cluster one feature level below this build's."""

import sys
from functools import partial
from unittest.mock import patch

from runstate_api import cli
from runstate_cluster.bootstrap import genesis
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, genesis_entry

if __name__ == "__main__":
    with patch.object(genesis, "genesis_entry", partial(genesis_entry, feature_level=FEATURE_LEVEL - 1)):
        sys.exit(cli.main())
