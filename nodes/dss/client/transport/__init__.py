"""The path of a request from the SDK to the lock, queue or cache nodes.

A caller makes a request with `Channel.call`. The request then passes through these layers:

1. `Channel` (channel.py) selects the transport and retries, as retries.py and operations.py allow.
2. An interceptor may change the first attempt: `SendBatcher` combines concurrent sends, and the
   near cache turns a read into one whose value it may cache in this process.
3. A `Transport` (base.py) makes one attempt: `Stream` over a WebSocket, or `HttpTransport` if no
   WebSocket can be opened. `Nodes` (discovery.py) gives both the addresses to try.
"""
