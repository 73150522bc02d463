"""On macOS, a worker's child must not call the system for its proxy settings."""

import os
import subprocess
import sys

SCPROXY = """
import os

IMPORTER = os.getpid()

def _get_proxies():
    assert os.getpid() == IMPORTER, "this call would abort a forked child"
    return {"http": "http://proxy.invalid"}

def _get_proxy_settings():
    _get_proxies()
    return {"exclude_simple": True, "exceptions": ("*.local",)}
"""
PROGRAM = """
import os, sys
from dss.client.worker.inherited_state import InheritedState

sys.platform = "darwin"
del sys.modules["urllib.request"], sys.modules["urllib"].request
import urllib.request

state = InheritedState()
if not os.fork():
    state.restore()
    print(urllib.request.getproxies(), urllib.request.proxy_bypass("printer.local"), flush=True)
    os._exit(0)
os.wait()
"""


def test_child_on_macos__gets_the_systems_proxies_without_calling_the_system(tmp_path):
    (tmp_path / "_scproxy.py").write_text(SCPROXY)
    env = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    env["PYTHONPATH"] = str(tmp_path)
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], env=env, text=True)
    assert output == "{'http': 'http://proxy.invalid'} True\n"
