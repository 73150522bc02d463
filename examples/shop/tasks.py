"""The Celery application and its tasks."""

# mypy: allow-untyped-decorators

import os

from celery import Celery

from examples.shop import stock

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "examples.shop.settings")

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="write_invoice")
def write_invoice(products: list[str]) -> dict[str, object]:
    """Return the invoice of an order."""
    prices = stock.prices()
    return {"products": products, "cents": sum(prices[product] for product in products)}


@app.task(name="restock", ignore_result=True)
def restock() -> None:
    """Fill the shelf. Beat sends this task periodically."""
    stock.refill()
