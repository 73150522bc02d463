"""`dss restore --data-dir`: creates a data directory for `dss up` from a backup."""

import os
import shutil
from pathlib import Path

from dss.base.errors import ConfigProblem, CorruptData
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.local.datadir import DataDir
from dss.local.options import UpOptions
from dss.server.backup.archive import Progress, no_progress, read_manifest
from dss.server.backup.locations import Location
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from dss.server.storage.cache_files import CACHE_SEED_NAME
from dss.server.storage.identity import IDENTITY_NAME
from dss.server.storage.manifest import Manifest
from dss.server.storage.seed import SEED_NAME, Seed, has_data, has_only_seed


def restore_all(source: Location, options: UpOptions, progress: Progress = no_progress) -> Manifest:
    """Restore a backup into the data directory of every lock and queue node of `dss up`.

    An interrupted restore can be rerun.

    Raises:
        ConfigProblem: the directory already holds data, or the backup is incompatible.
    """
    manifest = read_manifest(source)
    cluster = cluster_of(options.lock, options.queue, options.cache)
    if all(os.path.exists(options.data_dir / name) for name in (IDENTITY_NAME, "wal")):
        raise ConfigProblem(
            f"{options.data_dir} is the directory of one node, and a restore creates a whole new "
            "cluster: choose another --data-dir. To repair one node, start it with an empty "
            "directory and run dss members replace. Nothing was changed"
        )
    with DataDir(options.data_dir, options) as data:
        if data.saved_counts() is not None:
            raise ConfigProblem(
                f"{data.path} already holds a cluster, and a restore creates a new one: move it, "
                "or choose another --data-dir. Nothing was changed"
            )
        nodes = render_local(cluster, data.path, cluster_secret=data.secret())
        try:
            for node in nodes:
                if node.role != "cache" and not _is_seeded(data.path / node.id, manifest):
                    write_seed(source, load_node_config(node.env), progress)
        except CorruptData:
            # The user needs another backup, which these copies would keep out of the directory.
            for node in nodes:
                path = data.path / node.id
                if has_only_seed(path) and _is_seeded(path, manifest):
                    shutil.rmtree(path / SEED_NAME)
                if not has_data(path):
                    shutil.rmtree(path / CACHE_SEED_NAME, ignore_errors=True)
            raise
        data.save_counts(options.lock, options.queue, options.cache)
    return manifest


def _is_seeded(path: Path, manifest: Manifest) -> bool:
    """Return True if this backup has already been restored into the node directory `path`."""
    seed = Seed.open(path) if (path / SEED_NAME).exists() else None
    return seed is not None and seed.manifest.name == manifest.name
