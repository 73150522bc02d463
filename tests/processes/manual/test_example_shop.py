"""examples/shop passes its own tests, and keeps serving while each node in turn is killed."""

import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager

import pytest

from helpers.manual.examples import ROOT
from helpers.processes.dss_up import environment, request
from helpers.waiting import wait_until

TIMEOUT_S = 120


@pytest.mark.slow
def test_shop__passes_its_own_tests():
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "examples/shop"],
        cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=300,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


class Customer(threading.Thread):
    """Keeps ordering with one session, and records every unexpected response."""

    def __init__(self, site):
        super().__init__(daemon=True)
        self.site = site
        self.leave = threading.Event()
        self.orders, self.problems = [], []

    def run(self):
        cookie = {}
        while not self.leave.wait(0.2):
            added = request("POST", f"{self.site}/cart/tea", headers=cookie)
            if not cookie and added.status == 200:
                cookie = {"Cookie": added.headers["set-cookie"].partition(";")[0]}
            ordered = request("POST", f"{self.site}/orders", headers=cookie)
            if (added.body, ordered.status) == ({"cart": ["tea"]}, 202):
                self.orders.append(ordered.body["order"])
            else:
                self.problems.append((added[:2], ordered[:2]))


@contextmanager
def running(arguments, env, **options):
    process = subprocess.Popen([sys.executable, "-m", *arguments], cwd=ROOT, env=env, **options)
    try:
        yield
    finally:
        process.terminate()
        try:
            process.wait(60)
        finally:
            process.kill()


@pytest.mark.faults
def test_shop__keeps_serving_while_each_node_is_killed(own_cluster):
    cluster = own_cluster
    cluster.start()
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints(), "RESTOCK_S": "1"}
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        site, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        web = ["gunicorn", "--threads=4", f"--bind=fd://{fd}", "examples.shop.wsgi"]
        stack.enter_context(running(web, env, pass_fds=[fd]))
        worker = ["celery", "-A", "examples.shop.tasks", "worker", "--beat", "--concurrency=2"]
        stack.enter_context(running(worker, env))

        def tea():
            reply = request("GET", f"{site}/products")
            return reply.body["stock"]["tea"] if reply.status == 200 else None

        def invoice(order):
            reply = request("GET", f"{site}/orders/{order}")
            assert reply.status == 200
            return reply.body["invoice"]

        wait_until("the site is up", tea, TIMEOUT_S)
        customers = [Customer(site), Customer(site)]
        for customer in customers:
            customer.start()
            stack.callback(customer.leave.set)

        def wait_for_service(customer):
            count = len(customer.orders) + 2
            served = lambda: customer.problems or len(customer.orders) >= count  # noqa: E731
            wait_until("a customer orders", served, TIMEOUT_S)
            assert not customer.problems
            order = customer.orders[-1]
            wait_until("the order has an invoice", lambda: invoice(order), TIMEOUT_S)

        wait_for_service(customers[0])
        for name in cluster.all_names():
            print(f"killing {name}", flush=True)
            killed = cluster.kill(name)
            for customer in customers:
                wait_for_service(customer)
            wait_until(
                f"{name} is back",
                lambda: cluster.pid(name) not in (0, killed) and cluster.all_ready(),  # noqa: B023
                TIMEOUT_S,
            )

        for customer in customers:
            customer.leave.set()
            customer.join(TIMEOUT_S)
            assert not customer.problems
            for order in customer.orders:
                found = wait_until("each order has an invoice", lambda: invoice(order), TIMEOUT_S)  # noqa: B023
                assert found == {"products": ["tea"], "cents": 500}
        wait_until("the schedule fills the shelf", lambda: tea() == 100, TIMEOUT_S)
        print(f"{sum(len(customer.orders) for customer in customers)} orders, none failed")
