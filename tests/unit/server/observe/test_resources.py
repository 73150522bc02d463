"""The memory limit under each cgroup layout, and the samples of memory and disk."""

import mmap
import os

import pytest

from dss.base.limits import MIB
from dss.server.observe.resources import ResourceMonitor, memory_limit
from helpers.marks import linux_only
from helpers.waiting import run, until

HALF_OF_THE_MACHINE = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
LIMIT = 300 * MIB
V1_UNLIMITED = 9_223_372_036_854_771_712


@pytest.mark.parametrize(
    ("cgroup", "files", "configured", "expected"),
    [
        ("0::/", {"memory.max": LIMIT}, 0, LIMIT),
        ("0::/", {"memory.max": "max"}, 0, HALF_OF_THE_MACHINE),
        ("0::/a/b", {"a/memory.max": LIMIT, "a/b/memory.max": "max"}, 0, LIMIT),
        ("4:memory:/docker/1f\n0::/", {"memory/memory.limit_in_bytes": LIMIT}, 0, LIMIT),
        ("4:cpu,memory:/a", {"memory/a/memory.limit_in_bytes": LIMIT}, 0, LIMIT),
        ("4:memory:/", {"memory/memory.limit_in_bytes": V1_UNLIMITED}, 0, HALF_OF_THE_MACHINE),
        ("0::/", {"memory.max": LIMIT}, 200 * MIB, 200 * MIB),
        ("0::/", {"memory.max": LIMIT}, 400 * MIB, LIMIT),
        (None, {}, 400 * MIB, 400 * MIB),
    ],
)
def test_memory_limit__is_the_smallest_that_applies(tmp_path, cgroup, files, configured, expected):
    contents = {f"sys/fs/cgroup/{name}": value for name, value in files.items()}
    if cgroup is not None:
        contents["proc/self/cgroup"] = cgroup
    for name, value in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    assert memory_limit(configured, tmp_path) == expected


@linux_only
def test_monitor__follows_the_resident_size():
    async def scenario():
        monitor = ResourceMonitor(2**50)
        await monitor.start()
        before = monitor.resources.resident
        # New pages: the heap could reuse memory that earlier tests have freed.
        with mmap.mmap(-1, 200 * MIB, flags=mmap.MAP_PRIVATE) as pages:
            for at in range(0, len(pages), mmap.PAGESIZE):
                pages[at] = 1
            await until(lambda: monitor.resources.resident > before + 100 * MIB)
        await monitor.stop()

    run(scenario())
