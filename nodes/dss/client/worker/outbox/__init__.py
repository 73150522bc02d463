"""The transactional outbox: a task is delivered if and only if its transaction commits.

A send inserts a *row* in the caller's transaction. A *relay* in each worker process reads the
committed rows in their order, sends them to their queues, and then records each message's id in its
row. A row stays for a while after that, so that the id which the send has returned can be looked
up.

The relay locks no row that it reads, and keeps no position in the table. It selects rows by their
state, so a transaction that commits late is not missed. A row is sent with a `dedup_id`, so it does
no harm if a relay dies before it has updated the row, or if several relays send the same rows. Each
relay sends them in the same order, which keeps the order of a key. The relays elect a leader only
to spare the database.

* `base.py`: what the outboxes of `dss.sqlalchemy` and `dss.django.outbox` share.
* `rows.py`: a row's id and message, and their validation.
* `signal_rows.py`: the same for a row that holds a signal for a workflow's run.
* `table.py`: the statements that read and write the table.
* `schemas.py`: decides which schema has the table.
* `notifications.py`: how a sender wakes the relay.
* `database.py`: what an integration provides.
* `connection.py`: the outbox's own connection, with its time limits and reconnections.
* `session.py`: one session of that connection, and its settings.
* `reader.py`: chooses the next rows, and parks those whose queue takes no messages.
* `forwarding.py`: sends the rows of one queue, and classifies the failures.
* `signal_forwarding.py`: sends the signals of one queue, each after its run.
* `relay.py`: the election, the polling loop, and the reports of a backlog.
* `lookups.py`: finds a task by the id of its row.
"""
