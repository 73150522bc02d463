"""What every layer may use. Nothing here does I/O or holds state.

* `limits.py`: every bound of the system, with its reason
* `errors.py`: the errors: code, HTTP status, what the caller does next
* `ids.py`: names for ids, and the fixed groups
* `names.py`: which names locks, queues and cache keys may have
* `session_ids.py`: what is shown in place of a session's id
* `levels.py`: feature levels, and what each one brings
* `clock.py`: the clock that measures leases
* `bearer.py`: a token on its way into a header
* `charsets.py`: decodes text by the charset of its content type
* `brief.py`: how a client asks for brief answers
* `websocket.py`: one end of an open WebSocket
"""
