"""The lock service, which connects clients to the replicated lock group.

* `service.py`: proposes the commands that arrive over streams and HTTP
* `reads.py`: linearizable reads from any lock node
* `cursors.py`: pagination cursors for lock listings
* `redaction.py`: hides session ids from other clients
* `disconnects.py`: cleans up after clients that disconnect while waiting
* `events.py`: push notifications and the lock event feed
* `subscriptions.py`: event subscriptions on a client's stream
"""
