"""Customers order tickets from pretix, whose carts, orders and mails are Celery tasks on DSS."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from app_lab import TIMEOUT_S

from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.apps

REQUIREMENTS = ["pretix==2026.10.2", "gunicorn", "aiosmtpd"]
CUSTOMERS = [f"customer{number}@example.org" for number in range(12)]
CREATE_EVENT = """
import datetime, django
django.setup()
from django.utils.timezone import now
from django_scopes import scopes_disabled
from pretix.base.models import Event, Organizer
from pretix.base.settings import GlobalSettingsObject

GlobalSettingsObject().settings.update_check_perform = False
with scopes_disabled():
    event = Event.objects.create(
        organizer=Organizer.objects.create(name="Hall", slug="hall"), name="Concert",
        slug="concert", date_from=now() + datetime.timedelta(days=30), live=True, currency="EUR",
    )
    event.settings.invoice_address_asked = False
    ticket = event.items.create(name="Ticket", default_price=0)
    event.quotas.create(name="Seats", size=100).items.add(ticket)
"""


def order(shop, email):
    """Go through the checkout as a browser without JavaScript does."""

    def submit(page, path, **fields):
        page.raise_for_status()
        token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', page.text)[1]
        page = browser.post(shop + path, {"csrfmiddlewaretoken": token, **fields}, timeout=120)
        deadline_s = time.monotonic() + TIMEOUT_S
        while page.ok and "async_id=" in page.url and time.monotonic() < deadline_s:
            time.sleep(0.5)
            page = browser.get(page.url, timeout=120)
        page.raise_for_status()
        return page

    with requests.Session() as browser:
        browser.trust_env = False
        submit(browser.get(shop, timeout=120), "cart/add", item_1="1")
        page = browser.get(shop + "checkout/start", timeout=120)
        page = submit(submit(page, "checkout/questions/", email=email), "checkout/confirm/")
        assert "/order/" in page.url


def test_orders__all_complete_while_nodes_are_killed(lab):
    lab.save_from_manual("pretix.cfg")
    lab.save_from_manual("pretix_dss.py")
    address, mail_port = f"127.0.0.1:{free_port()}", free_port()
    lab.env |= {
        "DJANGO_SETTINGS_MODULE": "pretix_dss",
        "PYTHONPATH": str(lab.folder),
        "PRETIX_CONFIG_FILE": str(lab.folder / "pretix.cfg"),
        "PRETIX_PRETIX_URL": f"http://{address}",
        "PRETIX_PRETIX_DATADIR": str(lab.folder / "data"),
        "PRETIX_DATABASE_BACKEND": "postgresql",
        "PRETIX_DATABASE_NAME": "postgres",
        "PRETIX_DATABASE_USER": "postgres",
        "PRETIX_DATABASE_HOST": lab.database["host"],
        "PRETIX_MAIL_HOST": "127.0.0.1",
        "PRETIX_MAIL_PORT": str(mail_port),
    }
    mail = lab.start("python", "-u", "-m", "aiosmtpd", "-n", "-l", f"127.0.0.1:{mail_port}")
    lab.run("python", "-m", "pretix", "migrate")
    lab.run("python", "-c", CREATE_EVENT)
    web = lab.start("gunicorn", "pretix.wsgi", "-b", address, "-w", "2", "-t", "120", "--preload")
    worker = lab.start("celery", "-A", "pretix.celery_app", "worker", "-l", "info", "-c", "2")
    lab.wait_until("the web server runs", lambda: "Booting worker" in lab.output(web))
    lab.wait_until("the worker is ready", lambda: " ready." in lab.output(worker))

    def ordered():
        return sorted(email for (email,) in lab.query("select email from pretixbase_order"))

    with ThreadPoolExecutor(3) as pool:
        orders = [pool.submit(order, f"http://{address}/hall/concert/", one) for one in CUSTOMERS]
        orders[0].result()
        with lab.without(lab.busiest_queue_node(), lab.cluster.lock_leader(), "cache-1"):
            assert len(ordered()) < len(CUSTOMERS)
            for one in orders:
                one.result()
            lab.wait_until(
                "every customer has a mail",
                lambda: all(f"To: {one}" in lab.output(mail) for one in CUSTOMERS),
            )

    assert ordered() == sorted(CUSTOMERS)
    assert lab.stats("pretix/checkout")["acked"] >= 2 * len(CUSTOMERS)
    assert lab.query("select count(*) from django_session") == [(0,)]
    assert not re.search(r"DSS ignores|dss\.W0", "".join(map(lab.output, lab.logs)))
