"""How an owner fits its exchanges in a stream to the links: their bits, how many travel at once, and in one message.

It counts exchanges for a while, and so finds how many steps a pass over the model takes. Bits are halved while that is
too many, and doubled while twice as many would do, or while the processor's budget is the limit, and not the link.
The window covers the round trip of an idle link. Members only follow each request, so owners need not agree.

At the fewest bits, the data decide those of the offers. The members' rounding errors are independent, so they weigh
little in a mean of offers that agree, and much in one of offers that cancel, as on non-IID data.
"""

from dataclasses import dataclass, field
from math import inf, isfinite

WIDTHS = (2, 4, 8)
"""Bits by the link. With error feedback, 16 learn no faster than 8; replies of one bit learn more slowly than 2."""
OFFER_WIDTHS = (1, 2, 4)
"""Bits of the offers by the data, while replies have the fewest."""
LEAST_COMPARED = 3
"""Offers of an exchange that are needed to measure their agreement."""
LEAST_PASS, MOST_PASS = 1.5, 4.5
"""Steps of a pass: fewer bring nothing, and from more on fewer bits are better."""
MOST_IN_FLIGHT = 12
_PERIOD_STEPS = 8
_STEADY_PERIODS = 8
_ROOMY = {2: 0.52, 4: 0.45}  # by bits, the slowness below which they are doubled; 2 lose more than 4
# Both are by the offers' present bits, since rounding moves the agreement toward 1.
_AGREEING = {1: 1.3, 2: 3.0, 4: inf}  # the agreement above which they have one bit
_CANCELLING = {1: 0.0, 2: 0.9, 4: 1.0}  # the agreement below which they have four


def count_allowed_steps(least_steps: float) -> float:
    """Return the steps that a pass may take without fewer bits, given those that it takes on any link."""
    return max(MOST_PASS, 2.1 * least_steps)


@dataclass(slots=True)
class Adaptation:
    """What an owner has chosen, and what it has measured."""

    window: int  # exchanges at a time
    bits: int = WIDTHS[0]  # at first the fewest, since the link may be slow
    offer_bits: int = WIDTHS[0]
    agreement: float | None = None  # |sum of the offers|^2 / sum of |offer|^2, which is 1 if they are independent
    bundle: int = 1  # exchanges that begin together, and so share their messages
    exchanges_s: float = 0.0  # in the last period
    slowness: float = 0.0  # time of a pass with these bits, over the time that it may take
    began: tuple[float, float] = (-inf, 0.0)  # of this period, by the clock and by the node's active time
    exchanges: int = 0
    exchanges_at_step: int = 0  # the same at the end of the last step
    held_back: int = 0  # steps of this period at which the budget was used up, minus the others
    steady: int = 0  # periods for which the budget doubles no bits, since they were halved
    answers_s: dict[int, float] = field(default_factory=dict)  # each member's quickest in this period
    slow_periods: dict[int, int] = field(default_factory=dict)  # by member, in a row

    def begin_period(self, now_s: float, active_s: float) -> None:
        """Forget what has been counted."""
        self.began = now_s, active_s
        self.exchanges = self.exchanges_at_step = self.held_back = 0
        self.answers_s = {}

    def end_period(self, now_s: float, active_s: float, step_s: float, is_held_back: bool) -> bool:
        """Count a step, and return whether that is enough. A period in which the node has paused begins again.

        Periods end right after an exchange. On a slow link they have only one or two, whose rate would be far off.
        """
        elapsed_s = now_s - self.began[0]
        self.held_back += 1 if is_held_back else -1
        has_exchanged = self.exchanges > self.exchanges_at_step
        self.exchanges_at_step = self.exchanges
        if not 0 <= elapsed_s <= 2 * (active_s - self.began[1]) + _PERIOD_STEPS * step_s or elapsed_s == inf:
            self.begin_period(now_s, active_s)
            return False
        is_long = elapsed_s >= _PERIOD_STEPS * step_s > 0
        if not (has_exchanged and is_long and self.exchanges >= self._count_enough(elapsed_s / step_s)):
            return False
        self.exchanges_s = self.exchanges / elapsed_s
        return True

    def _count_enough(self, steps: float) -> int:
        return self.window * (2 if steps < 3 * _PERIOD_STEPS else 1)  # so that a link that has dropped shows soon

    def choose(self, owned: int, allowed_s: float, round_trip_s: float, window: int, most_window: int) -> None:
        """Choose anew after a period.

        Args:
            owned: fragments in a pass.
            allowed_s: that a pass may take without fewer bits.
            window: on a link without latency.
        """
        before = self.window
        self.window = min(window + int(1.25 * self.exchanges_s * round_trip_s), most_window)
        allowed_s = max(allowed_s, 3 * round_trip_s * max(owned / most_window, 1))
        self.slowness = owned / self.exchanges_s / allowed_s
        self.steady = max(self.steady - 1, 0)
        is_held_back = self.held_back > 0
        is_roomy = self.slowness < _ROOMY.get(self.bits, 0) or (is_held_back and not self.steady)
        if is_held_back:  # so that the link does not count as slow
            self.slowness = min(self.slowness, 0.45 if self.steady else 0.3)
        if self.window <= before:  # or else the window was the limit
            while self.slowness > 1 and self.bits > WIDTHS[0]:
                self.bits, self.slowness, self.steady = self.bits // 2, self.slowness / 2, _STEADY_PERIODS
        if is_roomy and self.bits < WIDTHS[-1]:
            self.bits, self.slowness = self.bits * 2, self.slowness * 2

    @property
    def measures_agreement(self) -> bool:
        """Whether the exchange that ends now is to be measured: the first of a period, on a link that is slow."""
        return self.exchanges == 0 and self.bits == WIDTHS[0] and self.slowness > 0

    def record_agreement(self, agreement: float) -> None:
        """Add the agreement of one exchange's offers to the moving average."""
        if isfinite(agreement):
            self.agreement = agreement if self.agreement is None else (self.agreement + agreement) / 2

    def choose_offer_bits(self, *, has_one_group: bool) -> None:
        """Choose the bits of the offers after those of the replies. One bit is for a single group that is too slow."""
        if self.bits > WIDTHS[0] or self.agreement is None:
            self.offer_bits = self.bits
            self.agreement = None
        elif self.agreement > _AGREEING[self.offer_bits] and self.slowness > 1 and has_one_group:
            self.offer_bits = 1
        else:
            self.offer_bits = 4 if self.agreement < _CANCELLING[self.offer_bits] else 2

    def choose_bundle(self, owned: int, most_window: int) -> None:
        """Fill messages to the size that 8 bits give, as far as that has no more than an eighth of a pass in flight."""
        self.bundle = WIDTHS[-1] // self.bits
        while self.bundle > 1 and self.window + 2 * (self.bundle - 1) > min(owned // 8, most_window):
            self.bundle //= 2
        self.window += 2 * (self.bundle - 1)
