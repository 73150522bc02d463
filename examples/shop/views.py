"""The shop's JSON API."""

# mypy: allow-untyped-decorators

from uuid import UUID

from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_GET, require_POST

from examples.shop import stock, tasks


@require_GET
def products(request: HttpRequest) -> JsonResponse:
    """List the prices and the stock."""
    return JsonResponse({"prices": stock.prices(), "stock": stock.levels()})


@require_POST
def add_to_cart(request: HttpRequest, product: str) -> JsonResponse:
    """Add a product to the cart in the visitor's session."""
    if product not in stock.prices():
        return JsonResponse({"error": "no such product"}, status=404)
    request.session["cart"] = [*request.session.get("cart", []), product]
    return JsonResponse({"cart": request.session["cart"]})


@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    """Take the cart's products from the stock, and have a worker write the invoice."""
    cart = request.session.get("cart")
    if not cart:
        return JsonResponse({"error": "the cart is empty"}, status=400)
    try:
        stock.take(cart)
    except stock.SoldOut as error:
        return JsonResponse({"error": f"{error} is sold out"}, status=409)
    request.session["cart"] = []
    return JsonResponse({"order": tasks.write_invoice.delay(cart).id}, status=202)


@require_GET
def order(request: HttpRequest, order_id: UUID) -> JsonResponse:
    """Show an order's invoice, once a worker has written it."""
    result = tasks.write_invoice.AsyncResult(str(order_id))
    return JsonResponse({"invoice": result.result if result.successful() else None})


urlpatterns = [
    path("products", products),
    path("cart/<product>", add_to_cart),
    path("orders", place_order),
    path("orders/<uuid:order_id>", order),
]
