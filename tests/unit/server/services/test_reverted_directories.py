"""A directory is refused exactly if it was copied before a start that a peer has seen."""

import random
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dss.server.services import installation
from dss.server.storage.lineage import LINEAGE_NAME
from dss.server.transport.ports import NO_LINEAGE
from helpers.in_process.installations import make_installation


def start(path, name="node"):
    (path / "wal").mkdir(parents=True, exist_ok=True)
    config = SimpleNamespace(data_dir=path, role="queue", node_id=name, role_of=lambda _: "queue")
    return make_installation(config, "disk", None, on_outdated=Mock())


def hello(name, lineage):
    return SimpleNamespace(node_id=name, role="queue", incarnation="disk", lineage=lineage)


def connect(node, peer):
    """Return whether the node refuses, whether its peer refuses, and whether the node stops."""
    own, theirs = node.introduce("peer"), peer.introduce("node")
    refusals = node.refusal(hello("peer", theirs)), peer.refusal(hello("node", own))
    return *map(bool, refusals), node._on_outdated.called


@pytest.mark.parametrize("seed", range(10))
def test_generated_history__only_the_copies_that_lack_a_seen_start_are_refused(tmp_path, seed):
    rng, peer, path = random.Random(seed), start(tmp_path / "peer", "peer"), tmp_path / "node"
    path.mkdir()  # The first copy has no lineage, like a directory of 0.2.0.
    copies, outdated = [], []
    for number in range(6):
        copies.append(shutil.copytree(path, tmp_path / str(number)))
        if rng.random() < 0.3:  # The administrator deletes a damaged file, as the error advises.
            (path / rng.choice([".", "wal"]) / LINEAGE_NAME).unlink(missing_ok=True)
        node = start(path)
        if rng.random() < 0.6:
            assert not any(connect(node, peer))
            outdated = list(copies)
    for copy in outdated:
        assert all(connect(start(copy), peer)), copy.name
    assert not any(connect(start(rng.choice([*copies[len(outdated) :], path])), peer))


def test_copy_without_a_lineage_on_a_full_disk__stops(tmp_path, monkeypatch):
    peer = start(tmp_path / "peer", "peer")
    connect(start(tmp_path / "latest"), peer)
    monkeypatch.setattr(installation, "record_start", Mock(side_effect=OSError))
    refuses, _, stops = connect(start(tmp_path / "copy"), peer)
    assert (refuses, stops) == (True, True)


def test_retracted_start_and_many_unseen_starts__are_accepted(tmp_path):
    peer = start(tmp_path / "peer", "peer")
    connect(start(tmp_path / "node"), peer)
    assert not peer.refusal(hello("node", NO_LINEAGE))
    for _ in range(installation.STARTS_MAX):
        node = start(tmp_path / "node")
    assert not any(connect(node, peer))
