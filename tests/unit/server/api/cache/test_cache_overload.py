"""An overloaded cache node still lets a client release its load lease."""

from pathlib import Path
from unittest.mock import patch

import pytest

from dss.server.services.admission.control import AdmissionControl
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams


@pytest.mark.parametrize("path", ["/v1/cache/k?", "/v1/cache:value?key=k&"])
def test_overload__refuses_a_delete_over_http_but_not_claim_back(tmp_path: Path, path: str) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        lease = (await one.one("claim", key="k", wait_ms=0))[1]["claim"]
        url = setting.urls[0] + path

        def refuse(admission: AdmissionControl, job) -> None:
            job.flow.on_decision(job, admission.refusal("queue_delay", 1))

        with patch.multiple(AdmissionControl, try_start=lambda *_: False, enqueue=refuse):
            async with setting.http.delete(url) as response:
                assert response.status == 429
            async with setting.http.delete(f"{url}claim={lease}") as response:
                assert response.status == 204
        next_lease = (await two.one("claim", key="k", wait_ms=0))[1]["claim"]
        assert next_lease not in ("", lease)

    run_with_cache_streams(tmp_path, scenario)
