"""A backing store in two Redis servers. Redis copies the data, and the lock nodes record the roles.

* `decide.py`: which role change is due, as pure functions, and why the changes are safe
* `probe.py`: observes one server
* `actions.py`: the Redis commands of each role change
* `keeper.py`: executes role changes
* `status.py`: describes the pair for administrators
* `store.py`: the request path, which waits for the standby
"""
