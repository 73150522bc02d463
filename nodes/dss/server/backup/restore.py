"""Copies a backup into a node's data directory, as the state from which the node bootstraps.

The copy is staged in a temporary folder and then renamed, so a crash at any point is safe. A
restore that is run again keeps the files that it has already copied.
"""

import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from dss.base.errors import ConfigProblem
from dss.base.ids import FIRST_PARTITION_GROUP
from dss.server.backup.archive import Progress, no_progress, read_manifest, read_part
from dss.server.backup.locations import Folder, Location, file_errors
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.seeding import check_restorable
from dss.server.storage.cache_files import CACHE_SEED_NAME
from dss.server.storage.files import OsFiles
from dss.server.storage.identity import DataDir
from dss.server.storage.manifest import MANIFEST_NAME, AnyPart, Manifest, digest, encode_manifest
from dss.server.storage.seed import SEED_NAME, STAGING_NAME, has_data


def write_seed(source: Location, config: NodeConfig, progress: Progress = no_progress) -> Manifest:
    """Copy a backup into a node's empty data directory, as the state to bootstrap from.

    Only the Raft groups that this kind of node (lock or queue) runs are copied. A queue node gets
    every partition, because partitions are assigned to nodes only after the cluster has started.
    A lock node also gets the cache values (services/cache_restore.py).
    """
    manifest = read_manifest(source)
    check_restorable(manifest, config)
    is_queue = config.role == "queue"
    parts = [part for part in manifest.parts if (part.group >= FIRST_PARTITION_GROUP) == is_queue]
    files = [file for part in parts for file in part.files]
    with _empty_data_dir(config) as path:
        _copy(source, manifest, files, Folder(path / STAGING_NAME), progress)
        if manifest.cache and not is_queue:
            _copy(source, manifest, manifest.cache, Folder(path / CACHE_SEED_NAME), progress)
        (path / STAGING_NAME).rename(path / SEED_NAME)
    return manifest


def _copy(
    source: Location, manifest: Manifest, files: Sequence[AnyPart], to: Folder, progress: Progress
) -> None:
    to.remove(sorted(to.file_sizes().keys() - {file.file for file in files}))
    to.write(MANIFEST_NAME, encode_manifest(manifest))
    for file in files:
        copied = to.read(file.file)
        if copied is None or digest(copied) != file.sha256:
            to.write(file.file, read_part(source, file))
        progress(file.size)


def discard_partial_seed(config: NodeConfig) -> None:
    """Delete an unfinished restore, so that the node starts with an empty data directory."""
    with _empty_data_dir(config) as path:
        for name in (CACHE_SEED_NAME, STAGING_NAME):
            if (path / name).exists():
                shutil.rmtree(path / name)


@contextlib.contextmanager
def _empty_data_dir(config: NodeConfig) -> Iterator[Path]:
    """Lock the node's empty data directory, and yield the path.

    Raise ConfigProblem if the directory already has data. The directory is fsynced after the
    `with` block.
    """
    path = Path(config.data_dir)
    with (
        file_errors(path),
        contextlib.closing(DataDir.open(path, config.cluster_id, config.node_id)),
    ):
        if has_data(path):
            raise ConfigProblem(
                f"DATA_DIR {path} already has data: a restore needs an empty directory"
            )
        yield path
        OsFiles(str(path)).sync_dir()
