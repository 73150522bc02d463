"""Certificates for tests. With TEST_TLS=1, every test cluster requires TLS, from one shared CA."""

import atexit
import functools
import os
import shutil
import tempfile
from pathlib import Path

from dss.local.certificates import CertificateDirectory
from dss.server.config.nodes import NodeConfig
from dss.server.pki.authority import Subject

TLS_EVERYWHERE = os.environ.get("TEST_TLS") == "1"


def subject(name: str, host: str = "127.0.0.1") -> Subject:
    """Return the subject of a node whose id starts with its role, such as `lock-1`."""
    return Subject(name, name.partition("-")[0], (host,))


def tls_config(directory: CertificateDirectory, me, mode="require", files_of="") -> NodeConfig:
    """Return the settings of the node `me`, which uses its own files or those of `files_of`."""
    files = {name.lower(): path for name, path in directory.variables(files_of or me.id).items()}
    role = (files_of or me.id).partition("-")[0]
    return NodeConfig(node_id=me.id, role=role, data_dir="", raft_peers=(me,), tls=mode, **files)


@functools.cache
def shared_directory() -> CertificateDirectory:
    directory = CertificateDirectory(Path(tempfile.mkdtemp(prefix="dss-test-ca-")))
    atexit.register(shutil.rmtree, directory.path)
    directory.add_authority()
    return directory


def shared_settings(name: str) -> dict[str, str]:
    shared_directory().issue([subject(name)])
    return {"TLS": "require", **shared_directory().variables(name)}


def copy_authority(path: Path) -> None:
    path.mkdir(parents=True, exist_ok=True)
    for name in ("ca.crt", "ca.key"):
        shutil.copy(shared_directory().path / name, path)
