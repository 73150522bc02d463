"""Follow the README of examples/documents as a reader does, with a copy of the example."""

import shutil
from contextlib import closing
from pathlib import Path

from helpers.manual.examples import ROOT, examples
from helpers.manual.shell import Shell, run_shell
from helpers.processes.dss_up import Cluster, environment


def follow_documents_readme(cluster: Cluster, folder: Path, search_path: str) -> None:
    """Publish a document and store a schedule in `folder`, with the programs on `search_path`."""
    blocks = examples(ROOT / "examples/README.md")
    worker, commands = (block for block in blocks if "examples.documents" in block.text)
    shutil.copytree(ROOT / "examples/documents", folder / "examples/documents")
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints(), "PATH": search_path}
    with closing(Shell(folder, cluster.base_port, env)) as shell:
        shell.run(f"{worker.text.strip()} >worker.log 2>&1 &")
        run_shell(shell, commands)
        shell.run("python -m examples.documents acme contract --cron '0 6 * * *'")
        assert "ingest/acme" in shell.run("dss queue schedules")[1]
        assert shell.run("kill $! && wait $! && dss queue delete documents --yes")[0] == 0
    published = folder / "documents/acme/contract.published"
    assert published.read_text() == "ONE\nTWO\nApproved by finance\n"
