"""The entry point of `python -m dss.node`. The node itself is in `dss.server.node`."""

import sys

from dss.server.node.process import main

if __name__ == "__main__":
    sys.exit(main())
