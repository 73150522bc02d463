"""Messaging between nodes, over one authenticated TCP connection (a link) per pair.

* `ports.py`: the Transport interface that services use
* `links.py`: its TCP implementation, which manages the links to all peers
* `link.py`: one connection: handshake, framing and buffering
* `dispatch.py`: passes received messages to their handlers
* `wire.py`: the message types
* `handshake.py`: mutual authentication with the cluster secret
* `tls.py`, `certificates.py`: load, validate and reload the certificate files
* `peer_access.py`: which requests a node may send to the nodes of another role
* `renewal.py`: replaces the links when the certificates or the cluster secret change
* `dialer.py`: resolves a peer's host name and connects to it
* `accept.py`: a TCP listener with backpressure
* `reachability.py`: round-trip reachability probes
* `calls.py`: tracks the calls that await a response
"""
