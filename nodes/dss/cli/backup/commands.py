"""The `dss backup` and `dss restore` commands."""

import argparse
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from dss.base.errors import DssError, Invalid, StorageFailed
from dss.base.levels import BACKUP_MARKS_LEVEL
from dss.base.limits import MIB
from dss.cli.backup.cache_export import CacheFetcher
from dss.cli.backup.cache_hold import CacheHold
from dss.cli.backup.group_states import StateFetcher
from dss.cli.backup.listing import open_backup
from dss.cli.backup.renewal import renewing
from dss.cli.common import connect
from dss.cli.common.http import CliError, HttpClient
from dss.cli.common.progress import progress_printer
from dss.cli.common.suggestions import program
from dss.local.options import ServeOptions, UpOptions
from dss.server.backup import archive
from dss.server.backup.locations import Location, file_errors, open_location
from dss.server.backup.retention import Pruned, prune
from dss.server.config.config import load_node_config
from dss.server.config.nodes import NodeConfig
from dss.server.storage.manifest import Manifest
from dss.server.storage.seed import has_data
lazy from dss.local.restore import restore_all
lazy from dss.server.api.cluster.routes import node_url
lazy from dss.server.backup.restore import discard_partial_seed, write_seed  # also needs POSIX

_OMITTED: Final = {"results": "other values that are named like results", "sessions": "sessions"}
"""What a backup lacks without each value of --include."""
_BACKUP_REMEDY: Final = "Repeat it once the cache works, or add --no-require-complete"
_RESTORE_REMEDY: Final = "Use another backup, or add --no-require-complete"
_NODE_REMEDY: Final = f"{_RESTORE_REMEDY} (restoreFrom.requireComplete: false)"


def backup(args: argparse.Namespace) -> int:
    """Create and verify a backup. Then, with --keep N, delete all but the latest N backups."""
    included, with_results = args.include or (), not args.exclude
    if "results" in included and not with_results:
        raise Invalid("--include results contradicts --exclude results: remove one")
    location = open_location(args.to, os.environ)
    client = connect.http_client(args)
    states = StateFetcher(client, args.wait)
    prefixes = args.cache_prefix or ()
    cache = CacheFetcher(client, prefixes, args.wait, included, with_results=with_results)
    with _interrupt_on_sigterm():
        manifest = _create(location, client, states, cache)
    address = location.child(manifest.name).address
    pruned = Pruned()
    try:
        if args.keep:
            pruned = prune(location, manifest, args.keep, require_complete=args.require_complete)
    except StorageFailed as error:
        if args.json:
            print(_as_json(manifest, address, pruned, retention_error=error.message))
        _check_complete(manifest, _BACKUP_REMEDY, is_required=args.require_complete)
        message = f"{address} was stored, but older backups were not deleted: {error.message}"
        raise CliError(message, code="retention_failed") from error
    if args.keep and not manifest.lock_disks:
        print(
            "warning: no lock node listed the cluster's members, so retention cannot tell which "
            "backups belong to this cluster. It deleted none, and will never delete this one",
            file=sys.stderr,
        )
    if args.json:
        print(_as_json(manifest, address, pruned))
    else:
        _print_result(manifest, address, cache.omitted, pruned)
    _check_complete(manifest, _BACKUP_REMEDY, is_required=args.require_complete)
    return 0


def _create(
    location: Location, client: HttpClient, states: StateFetcher, fetcher: CacheFetcher
) -> archive.Backup:
    cache = CacheHold(client, fetcher, states.marks)
    holding = cache.holding() if states.has_cache else contextlib.nullcontext()
    with holding, renewing(states.marks.renew):
        manifest = archive.create_backup(
            location,
            states.cluster_id,
            states,
            has_queues=states.has_queues,
            lock_disks=partial(_lock_disks, client),
            cache=cache.values() if states.has_cache else (),
            progress=_progress("copied"),
        )
    if not states.marks.is_supported:
        print(
            f"warning: the cluster is below feature level {BACKUP_MARKS_LEVEL}, so this backup may "
            "lack work that consumers have meanwhile sent on to another queue. Take another "
            "backup after the upgrade, or with the consumers stopped",
            file=sys.stderr,
        )
    return manifest


def _print_result(
    manifest: Manifest, address: str, omitted: Mapping[str, int], pruned: Pruned
) -> None:
    print(f"{address}\nverified: {_summary(manifest)}")
    for kind, count in sorted(omitted.items()):
        keys = f"{count:,} cache key{'' if count == 1 else 's'}"
        print(f"not saved: {_OMITTED[kind]} ({keys}). To save them, add --include {kind}")
    for name in pruned.deleted:
        print(f"deleted {name}")
    for last in pruned.previous:
        print(
            f"warning: {last.name} ({_summary(last)}) is the last backup of a previous cluster "
            "with this id, or of an older DSS release. Retention keeps all such backups: delete "
            "them when you no longer need them",
            file=sys.stderr,
        )


def _check_complete(manifest: Manifest, remedy: str, *, is_required: bool) -> None:
    """Raise CliError if a backup lacks cache values. Unless `is_required`, only warn."""
    if not manifest.cache_error:
        return
    problem = (
        f"backup {manifest.name} is INCOMPLETE: it lacks cache values, such as results and "
        "revocations"
    )
    if is_required:
        message = f"{problem}. {remedy}. The cause: {manifest.cache_error}"
        raise CliError(message, code="backup_incomplete")
    print(
        f"warning: {problem}, so after a restore revoked tasks may run and large tasks may fail. "
        f"The cause: {manifest.cache_error}",
        file=sys.stderr,
    )


def _progress(verb: str) -> archive.Progress:
    """Return a callback that prints the bytes done so far to stderr, every few seconds."""
    total, show = 0, progress_printer()

    def report(size: int) -> None:
        nonlocal total
        total += size
        show(f"{verb} {total // MIB:,} MiB so far")

    return report


def _lock_disks(client: HttpClient) -> frozenset[str]:
    """Return the ids of the lock nodes' data directories, or an empty set if the request fails."""
    try:
        groups = client.request("lock", "GET", "/v1/raft/members").json()["groups"]
    except CliError:
        return frozenset()
    return frozenset(member["incarnation"] for group in groups for member in group["members"])


def restore(args: argparse.Namespace) -> int:
    """Restore a backup for one node (--node) or for `dss up` (--data-dir), or just verify it."""
    if args.node:
        # A DSSCluster's status shows only the last line of the error.
        open_source = partial(open_backup, args.source, one_line=True)
        config = load_node_config(os.environ)
        print(restore_node(open_source, config, require_complete=args.require_complete))
        return 0
    source = open_backup(args.source)
    if args.check:
        manifest = archive.verify(source, _progress("verified"))
        _check_complete(manifest, _RESTORE_REMEDY, is_required=args.require_complete)
        print(f"verified: {_summary(manifest)}")
        return 0
    manifest = archive.read_manifest(source)
    _check_complete(manifest, _RESTORE_REMEDY, is_required=args.require_complete)
    options = UpOptions(
        lock=args.lock,
        queue=args.queue,
        cache=args.cache,
        data_dir=args.data_dir,
        program=program(),
    )
    manifest = restore_all(source, options, _progress("copied"))
    if options.data_dir.resolve().is_relative_to(Path(source.address).resolve()):
        print(
            f"warning: {options.data_dir} is in the backup's folder, so deleting the backup would "
            "delete the cluster. Restore to another --data-dir instead",
            file=sys.stderr,
        )
    print(f"restored: {_summary(manifest)}\nStart it: {options.command_line()}")
    serve = ServeOptions(data_dir=args.data_dir, program=program())
    print(f"Or, in one process: {serve.command_line()}")
    if manifest.cache:
        print("To use Redis, set MEMORY_URL for the first start, which stores the cache values")
    return 0


def restore_node(
    open_source: Callable[[], Location], config: NodeConfig, *, require_complete: bool = True
) -> str:
    """Restore a backup into one node's data directory if it is empty, and return a status line."""
    node_id, path = config.node_id, Path(config.data_dir)
    if config.role == "cache":
        return f"{node_id}: nothing to restore: the lock nodes restore the cache values"
    with file_errors(path):
        if has_data(path):
            return f"{node_id}: nothing to restore: {path} already has data"
    try:
        source = open_source()
        _check_complete(archive.read_manifest(source), _NODE_REMEDY, is_required=require_complete)
        manifest = write_seed(source, config, _progress("copied"))
    except (DssError, CliError) as error:
        # This runs before every start of the node. A node that loses its disk long after the backup
        # was deleted must still start, so that it can rejoin the running cluster.
        if not _is_bootstrapped(config):
            raise
        discard_partial_seed(config)
        return f"{node_id}: starting empty, to rejoin the running cluster ({error})"
    return f"{node_id}: ready to bootstrap from {manifest.name}: {_summary(manifest)}"


def _is_bootstrapped(config: NodeConfig) -> bool:
    """Return True if the cluster is already running: a lock node other than this node is ready.

    If so, a failed restore is not fatal, because this node can get its data from its peers.
    """
    scheme = "https" if config.tls == "require" else "http"
    ca_file = config.tls_ca_file if scheme == "https" else None
    urls = [node_url(peer, scheme) for peer in config.raft_peers if peer.id != config.node_id]
    for url in urls:
        with contextlib.suppress(CliError):
            if HttpClient([url], ca_file=ca_file).get_from(url, "/readyz") is not None:
                return True
    return False


@contextlib.contextmanager
def _interrupt_on_sigterm() -> Iterator[None]:
    """Make SIGTERM raise KeyboardInterrupt, so that an unfinished backup removes its files."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _summary(manifest: Manifest) -> str:
    return (
        f"queues {manifest.queues:,}, messages {manifest.messages:,}, bytes {manifest.size:,}, "
        f"as of {manifest.created:%Y-%m-%d %H:%M:%S} UTC"
        + (f", cache keys {manifest.cache_keys:,}" if manifest.cache else "")
        + (", INCOMPLETE" if manifest.cache_error else "")
    )


def _as_json(manifest: Manifest, address: str, pruned: Pruned, retention_error: str = "") -> str:
    fields = ("cluster_id", "partitions", "feature_level", "queues", "messages", "cache_keys")
    return json.dumps(
        {
            "name": manifest.name,
            "location": address,
            "bytes": manifest.size,
            "created": f"{manifest.created:%Y-%m-%dT%H:%M:%SZ}",
            **{field: getattr(manifest, field) for field in fields},
            "cache_error": manifest.cache_error or None,
            "retention_error": retention_error or None,
            "deleted": pruned.deleted,
            "previous_clusters": [
                {"name": last.name, "messages": last.messages} for last in pruned.previous
            ],
        }
    )
