"""The commands that pause a queue or a key for a time, and that give a key its own settings."""

from typing import Final

from msgspec.structs import replace

from dss.server.core.machine import Result
from dss.server.core.queues.commands import ChangeKey, Pause, Resume
from dss.server.core.queues.fairness import FairKeys
from dss.server.core.queues.flow import not_fair
from dss.server.core.queues.overrides import DEFAULTS, Override
from dss.server.core.queues.partition import DONE, Partition, problem, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import key_hash

KEY_OVERRIDES_MAX: Final = 1_000
"""How many keys of a queue can be paused or have their own limits, so that one response lists all.
"""
KEY_PAUSES_MAX: Final = 10_000
"""How many further keys of a queue can have a timed pause. Each takes memory until it ends."""


class Controls(Partition):
    def _pause(self, command: Pause) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        until_ms = self._log_ms + command.duration_ms
        if command.key is None:
            queue.paused_until_ms = max(queue.paused_until_ms, until_ms)
            return self._limits_changed(queue)
        if (fair := self._keys_of(queue)) is None:
            return problem(409, "not_fair", not_fair(queue.name))
        key, overrides = key_hash(command.key), fair.overrides
        if key not in overrides and len(overrides) - len(overrides.configured) >= KEY_PAUSES_MAX:
            message = f"{KEY_PAUSES_MAX} keys have a timed pause, the limit. Pause the whole queue"
            return problem(409, "too_many_keys", message)
        override = overrides.get(key) or Override(command.key)
        override.paused_until_ms = max(override.paused_until_ms, until_ms)
        fair.set_override(key, override, self._log_ms)
        return self._limits_changed(queue)

    def _resume(self, command: Resume) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        queue.paused_until_ms = 0
        return self._limits_changed(queue)

    def _change_key(self, command: ChangeKey) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if (fair := self._keys_of(queue)) is None:
            return problem(409, "not_fair", not_fair(queue.name))
        key, configured = key_hash(command.key), fair.overrides.configured
        override = fair.overrides.get(key) or Override(command.key)
        changes = {name: getattr(command.settings, name) for name in command.named}
        settings = replace(override.settings, **changes)
        if settings != DEFAULTS and key not in configured and len(configured) >= KEY_OVERRIDES_MAX:
            return problem(
                409,
                "too_many_keys",
                f"{KEY_OVERRIDES_MAX} keys of queue {queue.name!r} are paused or have their own "
                "limits, which is the most. Resume one, or remove its limits (dss queue overrides)",
            )
        if settings.rate != override.settings.rate:
            queue.refunds.trim(key, 0)
        if changes.get("paused") is False:
            override.paused_until_ms = 0
        override.settings = settings
        fair.set_override(key, override, self._log_ms)
        return self._limits_changed(queue)

    def _keys_of(self, queue: Queue) -> FairKeys | None:
        if queue.settings.fair:
            self._allocate(queue)
        return queue.messages.fair

    def _limits_changed(self, queue: Queue) -> Result:
        self._schedule_refill(queue.name)
        self._became_ready[queue.name] = None
        if not queue.is_empty:
            self._in_use[queue.name] = queue
        return DONE
