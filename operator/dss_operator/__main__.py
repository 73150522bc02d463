"""The entry point for `python -m dss_operator`.

The exit code is 78 for an invalid setting, and 1 if the operator's extra packages are not
installed. All other startup logic belongs in handlers.py, so that `kopf run -m
dss_operator.handlers` works too.
"""

import importlib
import os
import sys
from typing import Final

from dss.base.errors import EXIT_FAILED, ConfigProblem
from dss.base.init_process import fork_if_process_1

RECURSION_MAX: Final = 50_000
"""The API server stores a `podTemplate` that is nested up to 10,000 levels deep.

With Python's default limit, one such resource would make every list of DSSClusters unreadable.
"""


def main() -> int:
    # Slow imports come after `fork_if_process_1`, because a SIGTERM is lost until then.
    from dss_operator.settings import EXIT_CONFIG, load_settings

    try:
        import kopf
        import kubernetes.aio  # noqa: F401
    except ImportError as error:
        install = f"{sys.executable} -m pip install kopf kubernetes"
        print(f"The package {error.name} is not installed. Run: {install}", file=sys.stderr)
        return EXIT_FAILED
    try:
        settings = load_settings(os.environ)
    except ConfigProblem as problem:
        print(problem, file=sys.stderr)
        return EXIT_CONFIG
    sys.setrecursionlimit(RECURSION_MAX)
    kopf.configure(
        debug=settings.log_level == "DEBUG",
        quiet=settings.log_level in ("WARNING", "ERROR"),
        log_format=kopf.LogFormat.JSON if settings.log_format == "json" else kopf.LogFormat.FULL,
    )
    importlib.import_module("dss_operator.handlers")
    port = settings.health_port
    kopf.run(
        standalone=True,
        clusterwide=not settings.watch_namespaces,
        namespaces=settings.watch_namespaces,
        liveness_endpoint=f"http://{settings.bind_host}:{port}/healthz" if port else None,
    )
    return 0


if __name__ == "__main__":
    fork_if_process_1()
    sys.exit(main())
