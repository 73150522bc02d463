"""The node launcher as the tests use it: with TEST_TLS=1, its nodes require TLS."""

from helpers.inputs.tls_files import TLS_EVERYWHERE, shared_settings
from helpers.processes.dss_up import environment
from tools.cluster import nodes


class NodeProcesses(nodes.NodeProcesses):
    tls = TLS_EVERYWHERE

    def env_of(self, name: str) -> dict[str, str]:
        env = super().env_of(name)
        if TLS_EVERYWHERE and "TLS" not in env:
            env.update(environment() | shared_settings(name) | env)
        return env
