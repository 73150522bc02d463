"""`dss recover --data-dir`: finds the nodes in the data directory of `dss up` or `dss serve`."""

import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from dss.base.errors import ConfigProblem
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.local.datadir import REWRITE_COUNTS, DataDir
from dss.local.options import UpOptions
from dss.server.config.config import load_node_config
from dss.server.config.nodes import NodeConfig
from dss.server.storage.files import ReadOnlyFiles
from dss.server.storage.identity import IDENTITY_NAME, Identity, read_json_file


@contextmanager
def stopped_nodes(path: Path, environ: Mapping[str, str]) -> Iterator[list[NodeConfig]]:
    """Lock the directory, and yield the settings of its lock and queue nodes."""
    data = DataDir(path, UpOptions(data_dir=path))
    counts = data.saved_counts()
    if counts is None:
        raise ConfigProblem(
            f"{data.path} has no cluster.json. For the directory of one node, use --node. "
            f"If this is a directory of dss up or dss serve, that file is lost. {REWRITE_COUNTS}"
        )
    if data.owner() is not None:
        raise ConfigProblem(
            f"{data.command()} is running on {data.path}. Stop it: dss down --data-dir {path}"
        )
    with data:
        cluster = cluster_of(counts.lock, counts.queue, counts.cache)
        nodes = render_local(cluster, data.path, cluster_secret=secrets.token_hex(32))
        own = {name: environ[name] for name in ("CLUSTER_ID", "PARTITIONS") if environ.get(name)}
        for node in nodes:
            with suppress(OSError, msgspec.MsgspecError, UnicodeDecodeError):
                found = read_json_file(ReadOnlyFiles(data.path / node.id), IDENTITY_NAME, Identity)
                own.setdefault("CLUSTER_ID", found.cluster_id)
        yield [load_node_config(node.env | own) for node in nodes if node.role != "cache"]
