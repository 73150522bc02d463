"""The reference model of how the keys of a fair queue share its rate."""

from collections import Counter
from collections.abc import Sequence

from dss.server.core.queues.turns import DRIFT_MAX, REFUNDS_MIN

Key = str | None


class ShareModel:
    """Predicts the keys' turns. It also checks, without the turns, that the shares are equal."""

    def __init__(self) -> None:
        self.times: dict[Key, float] = {}
        """Each key's virtual time in deliveries, in the order in which they were set."""
        self.is_scarce = False
        self._clock = 0.0
        self._refunds = self._drift_max = 0
        self._leads: Counter[tuple[Key, Key]] = Counter()
        """How many more scarce tokens a key has got than another, since both have competed."""

    def join(self, key: Key) -> None:
        self.times.setdefault(key, self._clock + 0.5)

    def leave(self, key: Key) -> None:
        self.times.pop(key, None)
        self._leads = Counter({pair: n for pair, n in self._leads.items() if key not in pair})

    def first(self, rivals: Sequence[Key]) -> Key:
        order = [key for key in rivals if key not in self.times]
        order += sorted(self.times, key=self.times.__getitem__)
        return min(rivals, key=order.index)

    def serve(self, key: Key, rivals: Sequence[Key], burst: int) -> None:
        drift = min(burst + 1, DRIFT_MAX)
        time = max(self.times.pop(key, 0.0), self._clock - drift)
        if self.is_scarce and time > self._clock:
            self._clock, self._refunds = time, 0
        self.times[key] = min(time + 1, self._clock + drift)
        self._drift_max = max(self._drift_max, drift)
        pairs = [(one, other) for one in rivals for other in rivals if self.is_scarce]
        self._leads = Counter(
            {(a, b): self._leads[a, b] + (a == key) - (b == key) for a, b in pairs}
        )
        lead = max(self._leads.values(), default=0)
        assert lead <= 2 * self._drift_max + 2, f"unequal shares of the rate: {self._leads}"

    def refund(self, key: Key) -> None:
        self._leads.clear()
        if key in self.times and self._refunds < REFUNDS_MIN + len(self.times):
            self._refunds += 1
            self.times[key] = max(0.0, self.times.pop(key) - 1)
