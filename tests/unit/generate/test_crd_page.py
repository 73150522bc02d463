"""docs/reference/dsscluster.md lists every field and the effect of changing it."""

import re

import msgspec

from dss.deploy.model import KUBE_DEFAULTS
from tools.generate.render_fields import CHANGE_EFFECTS, render_fields_page

PAGE = render_fields_page()


def test_page__has_every_field_of_the_model() -> None:
    def leaves(value: object, path: str) -> list[str]:
        if isinstance(value, dict) and value:
            return [each for key, below in value.items() for each in leaves(below, f"{path}.{key}")]
        return [path.lstrip(".")]

    spec = msgspec.to_builtins(KUBE_DEFAULTS)
    del spec["name"]
    for path in leaves(spec, ""):
        listed = re.sub(r".+\.(storage|resources|service|podTemplate)\b", r"<component>.\1", path)
        assert f"| `{listed}" in PAGE, path


def test_page__shows_the_effect_of_changing_a_field() -> None:
    spec = PAGE.partition("## status")[0].splitlines()
    rows = {line.split("`")[1]: line for line in spec if line.startswith("| `")}
    for path in ("queue.partitions", "redis.enabled", "restoreFrom.path"):
        assert rows[path].endswith("| immutable |"), rows[path]
    assert rows["pod.storageClassName"].endswith("| immutable once ready |")
    assert "lock `1Gi`, queue `2Gi`" in rows["<component>.storage.size"]
    assert "[expand]" in rows["<component>.storage.size"]
    assert rows["redis.maxmemoryMiB"].endswith("| restart |")
    assert "[upgrade]" in rows["image"]
    assert "[scale]" in rows["lock.replicas"]
    assert rows["paused"].endswith("| live |")
    assert rows["pod.labels"].endswith("| live |")


def test_effects__are_of_fields_that_exist() -> None:
    for path in CHANGE_EFFECTS:
        assert f"| `{path}" in PAGE, path


def test_page__lists_the_member_status_once_for_all_roles() -> None:
    assert re.findall(r"`(\S+)\.members\[]\.id`", PAGE) == ["<role>"]
    assert "| `queue.underReplicated` |" in PAGE
