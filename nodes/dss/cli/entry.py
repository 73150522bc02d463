"""The first lines of the `dss` command, which must run before the slow imports of `main.py`."""

from dss.base.init_process import fork_if_process_1


def main() -> int:
    fork_if_process_1()
    from dss.cli.main import main as run

    return run()
