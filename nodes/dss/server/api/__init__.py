"""The HTTP and WebSocket API: validates requests, calls a service and encodes responses."""
