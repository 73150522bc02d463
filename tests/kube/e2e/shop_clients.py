"""A workload that runs in a pod: Django sessions, Celery chords, and a steady stream of writes.

It answers each line on its stdin with the longest write pause since the previous line. When stdin
closes, it reads back everything that was acknowledged, and prints the counts and the losses.
"""

import itertools
import json
import random
import subprocess
import sys
import threading
import time
from collections import Counter

import django
from celery import Celery, chord
from django.conf import settings

from dss.client import sync

VALUES, VALUE_BYTES = 1_000, 100_000

app = Celery("shop", broker="dss://", backend="dss://")
app.conf.update(broker_transport="dss.celery:Transport", task_acks_late=True)


@app.task(name="double")
def double(number):
    return 2 * number


@app.task(name="total")
def total(numbers):
    return sum(numbers)


def bulk_value(number):
    return random.Random(number).randbytes(VALUE_BYTES)


class Shop:
    def __init__(self, cache, session_store):
        self.cache, self.session_store = cache, session_store
        self.stop = threading.Event()
        self.written, self.sessions, self.results, self.chords = [], {}, {}, {}
        self.errors = Counter()
        self.written_at, self.pause_s = time.monotonic(), 0.0

    def write(self, number):
        # Retry the same key, so that a pause of only some keys is measured in full.
        self.cache.set(f"steady/{len(self.written)}", len(self.written))
        self.written.append(len(self.written))
        now = time.monotonic()
        self.written_at, self.pause_s = now, max(self.pause_s, now - self.written_at)

    def log_in(self, number):
        session = self.session_store()
        session["user"] = number
        session.save()
        if number % 4 == 0:
            session.delete()
        self.sessions[session.session_key] = number if number % 4 else None

    def order(self, number):
        self.results[double.delay(number).id] = 2 * number
        self.chords[chord([double.s(number), double.s(1)])(total.s()).id] = 2 * number + 2

    def repeat(self, act, every_s):
        for number in itertools.count():
            if self.stop.wait(every_s):
                return
            try:
                act(number)
            except Exception as error:
                self.errors[f"{act.__name__}: {type(error).__name__}"] += 1

    def take_report(self):
        pause_s = max(self.pause_s, time.monotonic() - self.written_at)
        report = {"pause_s": round(pause_s, 1), "errors": self.errors}
        self.pause_s, self.errors = 0.0, Counter()
        return report

    def verify(self):
        deadline = time.monotonic() + 120

        def result_of(task):
            while not app.AsyncResult(task).ready() and time.monotonic() < deadline:
                time.sleep(0.5)
            return app.AsyncResult(task).result

        checks = {
            "bulk": [self.cache.get(f"bulk/{n}") == bulk_value(n) for n in range(VALUES)],
            "writes": [self.cache.get(f"steady/{n}") == n for n in self.written],
            "sessions": [self.session_store(k).get("user") == n for k, n in self.sessions.items()],
            "results": [result_of(task) == value for task, value in self.results.items()],
            "chords": [result_of(task) == value for task, value in self.chords.items()],
        }
        return {kind: {"of": len(ok), "lost": ok.count(False)} for kind, ok in checks.items()}


def main():
    settings.configure(SECRET_KEY="test", CACHES={"default": {"BACKEND": "dss.django.DssCache"}})
    django.setup()
    from dss.django import SessionStore

    command = "celery -A shop_clients worker --pool=threads --concurrency=4 --logfile=worker.log"
    worker = subprocess.Popen([sys.executable, "-m", *command.split()], stdout=subprocess.DEVNULL)
    with sync.connect() as client:
        for number in range(VALUES):
            client.cache.set(f"bulk/{number}", bulk_value(number))
        shop = Shop(client.cache, SessionStore)
        acts = ((shop.write, 0.05), (shop.log_in, 0.2), (shop.order, 1.0))
        threads = [threading.Thread(target=shop.repeat, args=each) for each in acts]
        for thread in threads:
            thread.start()
        for _ in sys.stdin:
            print(json.dumps(shop.take_report()), flush=True)
        shop.stop.set()
        for thread in threads:
            thread.join()
        print(json.dumps(shop.verify()), flush=True)
    worker.kill()


if __name__ == "__main__":
    main()
