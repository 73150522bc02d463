"""A thread inherits no context variable of DSS, even on a Python whose threads inherit contexts."""

import re
import subprocess
import sys
from pathlib import Path

import dss

PROGRAM = """
import contextvars, threading
from dss.client_common.thread_contexts import uninherited

own, applications = uninherited(contextvars.ContextVar("own")), contextvars.ContextVar("app")
own.set(1)
applications.set(2)
show = lambda: print(own.get(0), applications.get(0))
for context in (None, contextvars.copy_context()):
    thread = threading.Thread(target=show, context=context)
    thread.start()
    thread.join()
print(own.get())
"""


def test_new_thread__inherits_only_the_applications_variables_unless_it_is_given_a_context():
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", PROGRAM]
    assert subprocess.check_output(command, text=True).splitlines() == ["0 2", "1 2", "1"]


def test_every_context_variable_of_dss__is_uninherited():
    plain = re.compile(r"(uninherited\(\s*)?ContextVar(?:\[.*\])?\(")
    paths = Path(dss.__file__).parent.rglob("*.py")
    wrappers = [(path.name, found) for path in paths for found in plain.findall(path.read_text())]
    assert wrappers
    assert [name for name, wrapper in wrappers if not wrapper] == []
