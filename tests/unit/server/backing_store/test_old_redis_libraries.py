"""DSS installs beside old Redis libraries, and only a cache node on Redis refuses them."""

import tomllib

import pytest
from packaging.requirements import Requirement

from dss.base.errors import ConfigProblem
from dss.server.backing_store import open_store
from helpers.manual.examples import ROOT


@pytest.mark.parametrize(("name", "version"), [("redis", "4.5.5"), ("hiredis", "2.3.2")])
def test_old_library__is_installable_and_refused_by_the_redis_store(name, version, monkeypatch):
    required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert version in {each.name: each.specifier for each in map(Requirement, required)}[name]
    monkeypatch.setattr(f"{name}.__version__", version)
    with pytest.raises(ConfigProblem, match=f"{name} {version} is too old.*pip install 'redis>=5'"):
        open_store("redis://127.0.0.1/0", "shop")
