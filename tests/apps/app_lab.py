"""Runs an application from an environment of its own, with the files that the manual shows."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import requests

from dss.client import sync
from helpers.manual.examples import ROOT, examples
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

PAGE = ROOT / "docs/reference/applications.md"
TIMEOUT_S = 600


class Browser(requests.Session):
    def __init__(self):
        super().__init__()
        self.trust_env = False
        self.headers["Connection"] = "close"

    def submit(self, url, **fields):
        """Fill in the form at `url`, and return the response."""
        page = self.get(url, timeout=120)
        page.raise_for_status()
        fields |= re.findall(r'name="?(csrf\w*token)[^>]* value="?([\w.-]+)', page.text)
        return self.post(url, fields, timeout=120)


class AppLab:
    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        foreign = ("FLASK", "CELERY")
        self.env = {k: v for k, v in environment().items() if not k.startswith(foreign)}
        self.env |= {"DSS_ENDPOINTS": cluster.endpoints()}
        self.logs = {}
        print(f"\nthe logs are in {folder}")

    def install(self, venv, requirements):
        self.env["PATH"] = f"{venv / 'bin'}{os.pathsep}{self.env['PATH']}"
        self.run(sys.executable, "-m", "venv", venv)
        self.run("python", "-m", "pip", "install", "uv")
        self.run("uv", "pip", "install", "--python", venv, *requirements, "--editable", ROOT)

    def save_from_manual(self, name):
        [text] = [example.text for example in examples(PAGE) if example.file == name]
        (self.folder / name).write_text(text)

    def settings_to_change(self, *targets):
        """Return the topics that the check before a move lists as changes."""
        process = self.start("dss", "doctor", "--json", "--project", *targets)
        assert process.wait(TIMEOUT_S) == 1
        findings = json.loads(self.output(process))["findings"]
        process.returncode = 0  # `wait_until` takes any other code for a crash.
        return {one["topic"] for one in findings if one["verdict"] == "change"}

    def start(self, *command):
        print("running", " ".join(map(str, command)).partition("\n")[0], flush=True)
        log = self.folder / f"{len(self.logs)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, cwd=self.folder, env=self.env, stdout=output, stderr=output
            )
        self.logs[process] = log
        return process

    def run(self, *command):
        process = self.start(*command)
        assert process.wait(TIMEOUT_S) == 0, self.output(process)[-5_000:]
        return self.output(process)

    def output(self, process):
        return self.logs[process].read_text()

    def wait_until(self, description, condition):
        def check():
            for process in self.logs:
                assert not process.poll(), self.output(process)[-5_000:]
            return condition()

        print("waiting until", description, flush=True)
        return wait_until(description, check, TIMEOUT_S)

    def stats(self, queue):
        with sync.connect(self.cluster.endpoints()) as client:
            return client.queue(queue).stats()

    def busiest_queue_node(self):
        """Return the leader of the partition with the longest log."""
        groups = self.cluster.raft_groups("queue-1")
        return max(groups, key=lambda group: group["commit_index"])["leader"]

    @contextmanager
    def without(self, *nodes):
        """Kill nodes, and keep `dss up` from restarting them during the block."""
        print("killing", *nodes, flush=True)
        self.cluster.process.send_signal(signal.SIGSTOP)
        try:
            for node in nodes:
                self.cluster.kill(node)
            yield
        finally:
            self.cluster.process.send_signal(signal.SIGCONT)

    def close(self):
        for process in self.logs:
            if process.poll() is None:
                parent = psutil.Process(process.pid)
                for each in (parent, *parent.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        each.kill()
                process.wait()
