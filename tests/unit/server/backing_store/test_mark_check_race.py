"""A cache node learns its installation's id while it checks the store's mark."""

import time

from dss.server.backing_store.tenancy import EMPTY, Tenancy
from dss.server.core.metadata.commands import InstallationId


def test_id_arrives_during_a_check__the_next_request_marks_the_store():
    tenancy = Tenancy()
    mark = tenancy.wanted(EMPTY)
    tenancy.set_own(InstallationId(id="abc"))
    assert not tenancy.check(mark)
    assert tenancy.check_at == 0

    started_s = time.monotonic()
    assert tenancy.wanted(mark) == "abc"
    assert not tenancy.check("abc")
    assert tenancy.check_at > started_s
