"""Run Python with the standard library features that macOS or Windows lacks removed.

    subprocess.run([*python_on("windows"), "-m", "dss.cli.main", "status"])
    subprocess.run([*python_on("macos"), "-c", "import dss.client"])

This finds code that uses a missing module, function or constant. It does not reproduce the other
system's behaviour: sockets, files and `sys.platform` are still this machine's, and child processes
are not affected.
"""

import importlib
import os
import runpy
import sys
from typing import Any, Final, NoReturn

_LINUX_ONLY: Final = {
    "os": "O_DIRECT O_TMPFILE fdatasync pipe2 posix_fadvise posix_fallocate sched_getaffinity",
    "select": "epoll",
    "signal": "SIGPWR SIGRTMIN sigtimedwait sigwaitinfo",
    "socket": "SO_PEERCRED TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME CLOCK_TAI",
}
_UNIX_ONLY: Final = {
    "os": "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK chown fchmod fchown fork forkpty geteuid "
    "getgid getloadavg getpgid getpgrp getuid killpg mkfifo nice openpty pread pwrite "
    "register_at_fork setpgid setsid statvfs sysconf tcgetpgrp tcsetpgrp uname writev",
    "select": "poll",
    "signal": "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTSTP SIGTTIN "
    "SIGTTOU SIGUSR1 SIGUSR2 SIGWINCH alarm pause pthread_kill pthread_sigmask setitimer",
    "socket": "MSG_DONTWAIT SO_REUSEPORT",
    "time": "CLOCK_MONOTONIC CLOCK_REALTIME clock_getres clock_gettime clock_gettime_ns tzset",
}
_UNIX_MODULES: Final = ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty", "uvloop")
_IMPORTED_FIRST: Final = ("asyncio", "getpass", "multiprocessing", "subprocess", "tempfile", "uuid")
"""The standard library modules to import before simulating macOS or Windows.

The simulation deletes the functions and constants that the other system lacks. These modules choose
their implementation by the real `sys.platform`, so they need the deleted names to load.
"""


def python_on(platform: str) -> list[str]:
    """Return a command that runs Python without the library features that `platform` lacks.

    Append `-c CODE` or `-m MODULE`, and any arguments. `platform` is "macos" or "windows".
    """
    assert platform in ("macos", "windows"), platform
    return [sys.executable, "-P", __file__, platform]


def remove_names(platform: str) -> None:
    """Remove the standard library modules and names that `platform` lacks from this process.

    Call this before DSS is imported.
    """
    for name in _IMPORTED_FIRST:
        importlib.import_module(name)
    for table in (_LINUX_ONLY, _UNIX_ONLY) if platform == "windows" else (_LINUX_ONLY,):
        for module, names in table.items():
            for name in names.split():
                vars(importlib.import_module(module)).pop(name, None)
    if hasattr(os, "process_cpu_count"):  # Linux's version calls `sched_getaffinity`.
        os.process_cpu_count = os.cpu_count
    vars(sys.modules["tempfile"])["_O_TMPFILE_WORKS"] = False
    if platform == "windows":
        _remove_unix_features()


def _remove_unix_features() -> None:
    def not_implemented(*_: object) -> NoReturn:
        raise NotImplementedError

    modules: dict[str, Any] = sys.modules
    modules.update(dict.fromkeys(_UNIX_MODULES))  # None makes `import` raise ModuleNotFoundError
    modules["asyncio"].SelectorEventLoop.add_signal_handler = not_implemented
    contexts = modules["multiprocessing.context"]._concrete_contexts
    del contexts["fork"], contexts["forkserver"]
    modules["multiprocessing"].get_all_start_methods = lambda: ["spawn"]


if __name__ == "__main__":
    _, _platform, _option, _target, *_arguments = sys.argv
    remove_names(_platform)
    sys.argv = [_option, *_arguments]
    if _option == "-m":
        runpy.run_module(_target, run_name="__main__", alter_sys=True)
    else:
        assert _option == "-c", _option
        exec(compile(_target, "<string>", "exec"), {"__name__": "__main__"})
