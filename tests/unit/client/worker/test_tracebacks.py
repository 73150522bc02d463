"""A stored traceback fits its limit, and keeps the application's frames."""

import itertools

from dss.client.worker.tracebacks import format_traceback

LIBRARY = {}
SOURCE = "".join(f"def step{n}(then):\n    step{n - 1}(then)\n" for n in range(1, 90))
exec(compile(f"{SOURCE}def step0(then):\n    then()", "/site-packages/orm.py", "exec"), LIBRARY)


def test_any_depth_cause_and_text__the_own_frames_and_the_error_remain():
    def raise_here():
        raise ValueError(text)

    def own_callback():
        LIBRARY[f"step{depth}"](raise_here)

    def the_task():
        try:
            LIBRARY[f"step{depth}"](own_callback)
        except ValueError as error:
            raise wrap(error) from (None if wrap is same else error)

    def same(error):
        return error

    wrappers = (same, KeyError, lambda error: ExceptionGroup("several", [error]))
    texts = ("short", "\ud800" * 9_000)
    for depth, text, wrap in itertools.product((0, 20, 89), texts, wrappers):  # noqa: B007
        try:
            the_task()
        except Exception as error:
            found = format_traceback(error, 8_192, with_text=True)
        assert len(found.encode()) <= 8_192
        for wanted in ("in the_task", "in own_callback", "in raise_here", "ValueError: "):
            assert wanted in found
        assert "[...]" not in found or depth or text != "short"
