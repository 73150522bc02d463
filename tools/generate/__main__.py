"""The entry point of `python -m tools.generate`."""

import sys

from tools.generate.main import main

sys.exit(main())
