"""The generated Python, command line and metrics references are complete."""

import importlib
import re

import pytest
from prometheus_client import generate_latest

from dss_operator.metrics import Metrics
from tools.generate.render_cli import render_cli_page
from tools.generate.render_metrics import operator_metrics
from tools.generate.render_python import INTERNAL, render_python_page
from tools.mkdocs_hooks import on_page_markdown


@pytest.mark.parametrize(
    "module",
    ["client", "client.sync", "guards", "celery", "dramatiq", "django", "django.mirror", "flask"],
)
@pytest.mark.xdist_group("generated")  # that worker has already rendered the page
def test_python_page__has_every_export(module: str) -> None:
    page = render_python_page()
    for name in importlib.import_module(f"dss.{module}").__all__:
        assert f"\n### {name}\n" in page or f"\n| `{name}` |" in page, name


@pytest.mark.xdist_group("generated")
def test_python_page__has_public_methods_and_omits_internal_ones() -> None:
    page = render_python_page()
    assert "#### Cache.set\n" in page
    assert "### sync.Held.guard\n" in page
    assert "SDK's own" not in " ".join(page.split())
    for owner, names in INTERNAL.items():
        for name in names:
            assert f"{owner}.{name}\n" not in page


@pytest.mark.xdist_group("generated")
def test_python_page__has_a_tasks_name_and_the_outboxs_typed_overloads() -> None:
    page = render_python_page()
    assert "- `name`" in page.partition("\n### Task\n")[2].partition("\n#### ")[0]
    outbox = page.partition("\n## dss.sqlalchemy\n")[2].partition("\n## ")[0]
    assert "session: AsyncSession | AsyncConnection," in outbox
    assert "session: Any" not in outbox


def test_cli_page__has_commands_without_aliases_and_shared_options_once() -> None:
    page = render_cli_page()
    headings = re.findall(r"^### (.*)$", page, re.MULTILINE)
    assert {"dss up", "dss cache set", "kubectl dss hand-over"} <= set(headings)
    assert page.count("\n- `--endpoints") == 1


def test_operator_metrics__are_those_that_the_operator_exposes() -> None:
    text = generate_latest(Metrics().registry).decode()
    exposed = re.findall(r"^# TYPE (dss_\w+)(?<!_created) (\w+)$", text, re.MULTILINE)
    assert {(each.name, each.kind) for each in operator_metrics()} == set(exposed)


@pytest.mark.parametrize(
    ("fence", "rewritten"),
    [
        ("```sh", "```sh"),
        ("    ```sh needs=docker", "    ```sh"),
        ("```python demo.py", '```python title="demo.py"'),
        ("```python needs=django settings.py", '```python title="settings.py"'),
        ("```python settings.py needs=django", '```python title="settings.py"'),
    ],
)
def test_site_hook__rewrites_the_words_after_a_fence(fence: str, rewritten: str) -> None:
    assert on_page_markdown(f"Text\n\n{fence}\nx\n```\n") == f"Text\n\n{rewritten}\nx\n```\n"
