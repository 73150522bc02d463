"""Tasks and cached functions whose annotations are deferred, or use recent typing features."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PRELUDE = """
import asyncio
from dss.client.cache.cached import Cached, CacheSpec
from dss.client.worker.task_arguments import ArgumentConverter
from dss.client.worker.tasks import RetryPolicy, TaskBase

def cached(function):
    async def get_or_load(key, load, *, type, tags):
        return type.type
    return Cached(function, CacheSpec.of("key", (), ()), get_or_load, str)

def sent(function, *args):
    converter = ArgumentConverter("task", function)
    fields = converter.encode(args, {})
    return tuple(converter.decode(fields["args"], {}, fields.get("dss_hints", {}))[0])
"""


@pytest.fixture
def output_of(tmp_path):
    def run(program, module="app"):
        (tmp_path / "app.py").write_text(PRELUDE + program)
        command = [sys.executable, "-c", f"import {module}"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_annotation_imported_for_type_checking__the_task_is_defined_and_sent(output_of):
    output = output_of("""
def bill(order: Order, copies: int = 1) -> list[Order]: ...

task = TaskBase("bill", bill, RetryPolicy(0, 1, 1, None), may_await=False)
print(task.body((7,), {"copies": 2}), repr(task))
""")
    assert output.startswith("{'task': 'bill', 'args': [7], 'kwargs': {'copies': 2}} <task")


def test_result_type_is_imported_lazily_in_a_cycle__the_first_call_resolves_it(output_of, tmp_path):
    (tmp_path / "models.py").write_text("import app, msgspec\nclass Item(msgspec.Struct): ...")
    (tmp_path / "main.py").write_text("import models, app\nprint(app.asyncio.run(app.find()))")
    program = "lazy from models import Item\n@cached\nasync def find() -> Item: ..."
    assert output_of(program, "main") == "<class 'models.Item'>\n"


def test_sentinel_in_a_union__the_other_members_are_converted(output_of):
    output = output_of("""
from datetime import date
MISSING = sentinel("MISSING")
def remind(day: date | MISSING = MISSING, times: int | None | MISSING = MISSING): ...
print(sent(remind), sent(remind, date(2030, 1, 2), None))
""")
    assert output == "() (datetime.date(2030, 1, 2), None)\n"


def test_recursive_alias__is_converted(output_of):
    output = output_of("""
from datetime import date
type Days = date | list[Days]
def plan(days: Days): ...
@cached
async def find() -> Days: ...
print(sent(plan, [[date(2030, 1, 2)]]), asyncio.run(find()))
""")
    assert output == "([[datetime.date(2030, 1, 2)]],) Days\n"
