"""The `dss certs` commands, which manage a private CA and the nodes' certificates."""

import argparse
import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import Final

from dss.base.errors import ConfigProblem
from dss.cli.cluster.processes import load_env_file
from dss.local.certificates import CertificateDirectory
from dss.server.config.config import Settings, report
from dss.server.config.variables import PEER_LISTS
from dss.server.pki.authority import Subject

_HOST: Final = re.compile(r"(\*\.)?[A-Za-z0-9._-]{1,253}")
_PUBLISHED_HOSTS: Final = ("127.0.0.1", "localhost")


def issue(args: argparse.Namespace) -> int:
    """Issue the certificates that the nodes in the peer lists lack."""
    for host in args.host:
        _check_host(host)
    is_compose = args.env_file is not None
    stack = load_env_file(args.env_file).values if is_compose else {}
    settings = Settings({**stack, **os.environ}, ("cluster",))
    hosts = (*args.host, *(_PUBLISHED_HOSTS if is_compose else ()))
    if problems := [each for each in settings.problems if each.variable in PEER_LISTS]:
        raise ConfigProblem(
            f"{report(problems)}\nThe certificates are issued for the nodes in the peer lists, so "
            "set the same lists as on the nodes, or pass --env-file for Compose."
        )
    subjects = [
        Subject(peer.id, role, (peer.host, *hosts))
        for name, role in PEER_LISTS.items()
        for peer in settings.peers(name) or ()
    ]
    if is_compose:
        subjects += [Subject(name, name, (name,)) for name in ("redis", "prometheus")]
    with _directory(args) as directory:
        if not args.force:
            _check_no_host_is_dropped(directory, subjects)
        for name, reason in directory.issue(subjects, force=args.force, mounted=is_compose).items():
            print(f"{name}: issued, because {reason}" if reason else f"{name}: still valid")
        print(f"For clients: export DSS_CA_FILE={directory.bundle.absolute()}")
    return 0


def add_ca(args: argparse.Namespace) -> int:
    """Create a new CA, and trust it beside the old ones."""
    with _directory(args) as directory:
        if not directory.bundle.exists():
            raise ConfigProblem(
                f"{directory.path} has no ca.crt. Pass the directory of dss certs issue, which "
                "creates the first CA."
            )
        directory.add_authority()
        print(f"added a new CA to {directory.bundle} and to each node's ca.crt")
        print("Next: give the bundle to every node and client, and then run dss certs issue.")
    return 0


def remove_old_ca(args: argparse.Namespace) -> int:
    """Stop trusting all CAs except the newest."""
    with _directory(args) as directory:
        directory.remove_old_authorities()
        print(f"only the newest CA remains in {directory.bundle} and in each node's ca.crt")
        print("Next: give the bundle to every node and client.")
    return 0


def _check_host(host: str) -> None:
    if not _HOST.fullmatch(host):
        try:
            ip_address(host)
        except ValueError:
            raise ConfigProblem(
                f"--host {host!r}: expected an ASCII host name or an IP address, without a port."
            ) from None


def _check_no_host_is_dropped(directory: CertificateDirectory, subjects: Iterable[Subject]) -> None:
    """Refuse a renewal that lacks an earlier --host, which would lock out that name's clients."""
    for subject in subjects:
        if dropped := directory.dropped_hosts(subject):
            raise ConfigProblem(
                f"the certificate of {subject.name} would no longer be valid for "
                f"{', '.join(dropped)}. Repeat the earlier --host and --env-file options, or pass "
                "--force to drop the names."
            )


@contextlib.contextmanager
def _directory(args: argparse.Namespace) -> Iterator[CertificateDirectory]:
    try:
        yield CertificateDirectory(args.directory)
    except OSError as error:
        raise ConfigProblem(f"{error.filename or args.directory}: {error.strerror}.") from None
