"""Exponential backoff, for the retry loops of the nodes, the SDK and the operator."""

import random
from typing import Final, NamedTuple

from dss.base.errors import DssError

_EXPONENT_MAX: Final = 100
"""Caps the exponent, so that `factor ** retries` cannot overflow a float. Every backoff reaches its
maximum delay long before this many retries.
"""


class Backoff(NamedTuple):
    """A delay that starts at `initial_s` and grows by `factor` with each retry, up to `max_s`."""

    initial_s: float
    max_s: float
    factor: float = 2.0
    jitter: bool = False
    """Shorten each delay at random by up to half, so that callers do not all retry together."""

    def delay_s(self, retries: int = 0, error: DssError | None = None) -> float:
        """Return the delay before the next retry, after `retries` earlier ones.

        If the node sent `retry_after_ms` with `error`, that delay is used instead.
        """
        if error is not None and error.retry_after_ms:
            return error.retry_after_ms / 1_000
        delay_s = min(self.initial_s * self.factor ** min(retries, _EXPONENT_MAX), self.max_s)
        return delay_s * random.uniform(0.5, 1.0) if self.jitter else delay_s  # noqa: S311
