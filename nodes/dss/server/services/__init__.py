"""The services that each node role provides. The HTTP and stream handlers in api/ call them."""
