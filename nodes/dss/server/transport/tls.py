"""A node's TLS state: its mode and current certificates, which all listeners and dialers share."""

import asyncio
import logging
from functools import partial

from dss.base.errors import ConfigProblem
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.internal_limits import SETTING_FILE_POLL_S
from dss.server.config.nodes import NodeConfig

log = logging.getLogger("dss.transport")


class Tls(BackgroundService):
    """Holds the certificates of a node whose TLS is not `off`, and reloads them when they change.

    The node stays ready if the files break, because the previous certificates stay in use.

    Args:
        for_clients_only: True if the certificate serves only the HTTP port, as in `dss serve`.

    Raises:
        ConfigProblem: the certificate files are not valid for this node.
    """

    def __init__(self, config: NodeConfig, *, for_clients_only: bool = False) -> None:
        # A node without TLS saves the memory and time that importing `cryptography` takes.
        from dss.server.transport import certificates

        super().__init__()
        self._config = config
        self._loader = certificates
        self._load = partial(
            certificates.load_certificates, config, for_clients_only=for_clients_only
        )
        self._files = certificates.read_files(config)
        self.required = config.tls == "require"
        self.certificates = self._load(self._files)
        self.problem = ""
        """Why the files on disk are not in use, or "" if they are."""

    def reload(self) -> None:
        """Switch to the files' content if it has changed and is valid. This blocks.

        Invalid files are validated again on every call, because a certificate may only be waiting
        for its validity period to begin.
        """
        try:
            files = self._loader.read_files(self._config)
            if files != self._files:
                self.certificates = self._load(files)
                self._files = files
                log.info("TLS: reloaded %s and the CA bundle", self._config.tls_cert_file)
            self.problem = ""
        except ConfigProblem as problem:
            if problem.message != self.problem:
                log.error("%s The node keeps its previous certificate.", problem.message)
            self.problem = problem.message

    @supervised
    async def _run(self) -> None:
        while True:
            await asyncio.sleep(SETTING_FILE_POLL_S)
            await asyncio.to_thread(self.reload)
