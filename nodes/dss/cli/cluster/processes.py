"""The commands `up`, `serve`, `down`, `node` and `config check`, which run or configure nodes."""

import argparse
import json
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

lazy import msgspec

from dss.base.errors import EXIT_CONFIG, ConfigProblem
from dss.cli.common.streams import unescaped
from dss.cli.common.suggestions import command, program
lazy from dss.deploy.stack import check_env_file, env_file_warnings
lazy from dss.local.datadir import DataDir
lazy from dss.local.down import down as stop_cluster
lazy from dss.local.options import ServeOptions, UpOptions
lazy from dss.local.serve import serve as run_server
lazy from dss.local.up import up as run_cluster
lazy from dss.server.config.config import Problem, check, load_node_config, report
lazy from dss.server.config.envfile import EnvFile, read_env_file
lazy from dss.server.node.process import run
lazy from dss.server.transport.tls import Tls


def _environment(args: argparse.Namespace) -> dict[str, str]:
    """Return the environment, with the option --no-auth as its variable."""
    return {**os.environ, **({"NO_AUTH": "1"} if args.no_auth else {})}


def node(args: argparse.Namespace) -> int:
    """Run one node, configured by environment variables, until SIGTERM."""
    return run(_environment(args))


def up(args: argparse.Namespace) -> int:
    """Run a whole cluster on this machine, in the foreground or in the background."""
    options = UpOptions(
        lock=args.lock,
        queue=args.queue,
        cache=args.cache,
        base_port=args.base_port,
        data_dir=args.data_dir,
        log_dir=args.log_dir,
        memory=args.memory or "",
        memory_mib=args.memory_mib,
        tls=args.tls,
        detach=args.detach,
        wait=args.wait,
        program=program(),
    )
    return run_cluster(options, os.environ, unescaped(sys.stdout))


def serve(args: argparse.Namespace) -> int:
    """Run locks, queues and the cache in this process, until SIGTERM."""
    defaults, environ = ServeOptions(), _environment(args)
    options = ServeOptions(
        data_dir=args.data_dir or Path(environ.get("DATA_DIR", "").strip() or defaults.data_dir),
        host=args.host or environ.get("BIND_HOST", "").strip() or defaults.host,
        port=args.port,
        no_auth=args.no_auth,
        tls=args.tls or bool(args.tls_name),
        tls_name=tuple(args.tls_name or ()),
        memory_limit_mib=args.memory_limit_mib,
        store_mib=args.store_mib,
        program=program(),
    )
    return run_server(options, environ)


def down(args: argparse.Namespace) -> int:
    """Stop the cluster of a data directory, if one is running."""
    path = args.data_dir.absolute()
    if stop_cluster(path, args.wait):
        print(f"stopped the cluster; its data stays in {path}")
    else:
        print(f"no cluster is running on {path}; --data-dir selects another directory")
        served = Path(os.environ.get("DATA_DIR") or ServeOptions().data_dir)
        with suppress(ConfigProblem):
            if DataDir(served).owner() is not None:
                stop = f"{program()} down --data-dir {shlex.quote(str(served))}"
                print(f"a server is running on {served.absolute()}; to stop it: {stop}")
    return 0


def _certificate_problems(environ: dict[str, str]) -> list[Problem]:
    """Return the problem, if any, with the certificate files of an otherwise valid environment."""
    config = load_node_config(environ)
    try:
        if config.tls != "off":
            Tls(config)
    except ConfigProblem as problem:
        variable, _, message = problem.message.partition(": ")
        return [Problem(variable, message.removesuffix("."))]
    return []


def load_env_file(path: Path) -> EnvFile:
    """Read a Compose `.env` file. Raises ConfigProblem if it cannot be read."""
    try:
        return read_env_file(path, os.environ)
    except FileNotFoundError:
        # .env.example exists only in a source checkout.
        hint = f". Create it: cp .env.example {path}" if os.path.exists(".env.example") else ""
        raise ConfigProblem(f"{path} does not exist{hint}") from None
    except (OSError, ValueError) as error:
        raise ConfigProblem(f"{path}: {getattr(error, 'strerror', None) or error}") from None


def config_check(args: argparse.Namespace) -> int:
    """Print every configuration problem on its own line. Return exit code 78 if there is any."""
    warnings: list[Problem] = []
    if args.env_file is None:
        environ = _environment(args)
        problems = check(environ) or _certificate_problems(environ)
        source = "the environment"
    else:
        source = str(args.env_file)
        env = load_env_file(args.env_file)
        problems = check_env_file(env, os.environ)
        warnings = env_file_warnings(env, os.environ)
    if args.json:
        found = {"problems": problems, "warnings": warnings}
        print(json.dumps(msgspec.to_builtins(found), ensure_ascii=False, indent=2))
        return EXIT_CONFIG if problems else 0
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if problems:
        print(report(problems), file=sys.stderr)
    else:
        print(f"{source}: no problems found", flush=True)
    if problems and args.env_file is None and "NODE_ID" not in os.environ:
        words = command(args, "config", "check", "--env-file", ".env")
        print(
            f"This is not a node's environment. To check a Compose stack: {words}", file=sys.stderr
        )
    return EXIT_CONFIG if problems else 0
