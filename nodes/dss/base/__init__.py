"""Definitions that every layer, including the SDK, may import.

* `limits.py`: every limit of the system, with its reason
* `errors.py`: the exception classes, with their codes and HTTP statuses
* `ids.py`: types for ids, and the ids of the metadata, lock and partition Raft groups
* `names.py`: validation of lock names, queue names and cache keys
* `session_ids.py`: short session ids, which are safe to display
* `levels.py`: feature levels, which version the state machines' behaviour for rolling upgrades
* `clock.py`: the clock that measures leases
* `bearer.py`: builds the Authorization header from a bearer token
* `client_identity.py`: the headers with a client's id and name
* `charsets.py`: decodes text by the charset of its content type
* `compact_encoding.py`: negotiation of shorter WebSocket responses to queue requests
* `numbering.py`: fast formatting of consecutive message ids and receipts
* `websocket.py`: WebSocket framing, for both clients and servers
"""
