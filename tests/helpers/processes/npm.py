"""Installs packages from the npm registry into a test's directory."""

import shutil
import subprocess
from pathlib import Path

import pytest

needs_npm = pytest.mark.skipif(shutil.which("npm") is None, reason="needs Node.js and npm")


def npm_install(directory: Path, *packages: str) -> Path:
    """Install `packages` without running their scripts, and return the folder of their commands."""
    (directory / "package.json").write_text('{"private": true, "type": "module"}')
    command = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", *packages]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return directory / "node_modules/.bin"
