"""The audit log is bounded, and still accounts for every event."""

import pytest

from dss.base.errors import Indeterminate
from dss.server.api.common import audit
from dss.server.api.common.audit import AUDIT_LINES_MAX
from dss.server.api.common.auth import Token
from dss.server.api.common.callers import Caller
from dss.server.api.queues.browsing import Count
from helpers.inputs.token_specs import audit_lines, token_spec
from helpers.waiting import run, until


def test_flood__is_summarized_and_hides_no_other_token_or_event(caplog, monkeypatch):
    monkeypatch.setattr(audit, "AUDIT_WINDOW_S", 0)
    caplog.set_level("INFO", logger="dss.audit")

    async def main():
        log = audit.AuditLog()
        app = Caller(Token(token_spec("app")), "10.0.0.1", log)
        for number in range(AUDIT_LINES_MAX + 7):
            Caller(None, f"10.1.0.{number}", log).audit("access_denied")
            app.audit("queue_purged")
        app.audit("access_denied")
        await until(lambda: audit_lines(caplog)[-1][0] == "lines_suppressed")
        Caller(None, "10.1.0.1", log).audit("access_denied")

    run(main())
    lines = audit_lines(caplog)
    assert [name for name, _ in lines].count("queue_purged") == AUDIT_LINES_MAX + 7
    assert [name for name, _ in lines].count("access_denied") == AUDIT_LINES_MAX + 2
    assert lines[-3:-1] == [
        ("access_denied", {"by": "app", "address": "10.0.0.1"}),
        ("lines_suppressed", {"kind": "access_denied", "count": 7}),
    ]


@pytest.mark.parametrize("result", [(200, Count(0)), (404, {}), (422, {})])
def test_flood_of_purges_without_effect__is_limited_and_hides_no_real_one(caplog, result):
    caplog.set_level("INFO", logger="dss.audit")

    async def purge(result):
        return result

    async def main():
        app = Caller(Token(token_spec("app")), "10.0.0.1", audit.AuditLog())
        for each in (*(AUDIT_LINES_MAX + 7) * [result], (200, Count(3)), (504, {})):
            await app.audit_outcome("queue_purged", purge(each))
        app.audit_log.end_window()

    run(main())
    *flood, real, unknown, summary = audit_lines(caplog)
    assert (len(flood), real[1]["deleted"], unknown[1]["status"]) == (AUDIT_LINES_MAX, 3, 504)
    assert summary == ("lines_suppressed", {"by": "app", "kind": "queue_purged", "count": 7})


def test_failed_deletion__is_logged_with_its_status_and_a_short_list(caplog):
    caplog.set_level("INFO", logger="dss.audit")

    async def delete():
        raise Indeterminate("no response")

    with pytest.raises(Indeterminate):
        run(audit.write_outcome("deleted", delete(), keys=1_000 * ["k"], text=9_000 * "x"))
    [(_, fields)] = audit_lines(caplog)
    assert (fields["status"], fields["keys"][-1]) == (504, "… and 990 more")
    assert len(str(fields)) < 1_000
