"""Starts a module of this package as a program.

A fork would be quicker. But it would keep the memory and the command line of its parent, so a
command that kills processes by name would end both, and leave nothing to clean up.
"""

import sys
from pathlib import Path


def helper_command(module: str) -> list[str]:
    """Return a command that calls `main` of a module. It loads no third-party packages."""
    root = str(Path(__file__).parents[3])
    program = f"import sys; sys.path.append({root!a}); from {module} import main; main()"
    return [sys.executable, "-P", "-S", "-c", program]
