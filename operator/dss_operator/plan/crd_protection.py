"""Installs the admission policy that keeps an uninstall from deleting the DSSCluster CRD.

Deleting the CRD would delete every cluster. The policy, defined in
`dss.deploy.kube.crd_protection`, is applied once at startup. It is not restored while the
operator runs, so that an administrator can remove it on purpose.
"""

import asyncio
import logging
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final

from dss.base.tasks import supervised
from dss.deploy.kube.crd_protection import OPERATOR_POLICY, POLICY_KINDS, protection_objects
from dss_operator.clients.kube import Api, ApiError, Kube, LeaseNotHeld
from dss_operator.clients.lease import Leadership

log = logging.getLogger("dss_operator.crd_protection")

RETRY_INTERVAL_S: Final = 10.0


@supervised
async def protect_crd(
    kube: Kube, leadership: Leadership, sleep: Callable[[float], Any] = asyncio.sleep
) -> None:
    """Install the admission policy that blocks deletion of the DSS CRDs.

    Retry until that succeeds, or until the API server responds with 403 or 404.
    """
    while True:
        await leadership.wait()
        try:
            for kind, obj in zip(POLICY_KINDS, protection_objects(OPERATOR_POLICY), strict=True):
                await kube.apply(Api(*kind), obj, force=True)
            return
        except LeaseNotHeld:
            continue
        except ApiError as error:
            if error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                log.warning("cannot protect the DSSCluster CRD from deletion: %s", error)
                return
            log.info("the DSSCluster CRD is not protected yet, will retry: %s", error)
        await sleep(RETRY_INTERVAL_S)
