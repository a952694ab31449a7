"""How an owner fits an asynchronous stream to its links under `bits: auto`: the bits, the window, and the bundles.

The owner counts its exchanges for a period of about eight steps, and so finds how many steps a pass over the model
takes. It halves the bits while a pass takes too long. It doubles them if the link has room for that, or if the limit is
the processor and not the link. The window, the number of exchanges under way, grows to cover the round trip of an idle
link. Each request tells the members its bits, so owners need not agree with each other.

When replies have the fewest bits, the data decide the bits of the offers. The members' rounding errors are independent.
So they weigh little in a mean of offers that agree, and much in a mean of offers that cancel, as on non-IID data.
"""

from dataclasses import dataclass, field
from math import inf, isfinite

WIDTHS = (2, 4, 8)
"""The bits that an owner chooses from. With error feedback, 16 learn no faster than 8, and replies of 1 more slowly."""
OFFER_WIDTHS = (1, 2, 4)
"""The bits that offers may have while replies have the fewest of `WIDTHS`."""
LEAST_COMPARED = 3
"""Offers of an exchange that are needed to measure their agreement."""
LEAST_PASS = 1.5
"""The fewest steps between two averages of a fragment; averaging more often gains nothing."""
MOST_PASS = 4.5
"""If a pass takes more steps than this, training is faster with fewer bits."""
MOST_IN_FLIGHT = 12
"""The largest window that an owner chooses."""
_PERIOD_STEPS = 8  # the shortest period
_STEADY_PERIODS = 8  # after bits were halved, the periods in which a busy processor is no reason to double them
_ROOMY = {2: 0.52, 4: 0.45}  # by bits, the slowness below which they are doubled; sooner at 2, which lose more
# These two are by the offers' present bits, since rounding moves the agreement toward 1.
_AGREEING = {1: 1.3, 2: 3.0, 4: inf}  # the agreement above which offers get one bit
_CANCELLING = {1: 0.0, 2: 0.9, 4: 1.0}  # the agreement below which offers get four bits


def count_allowed_steps(least_steps: float) -> float:
    """Return the steps that a pass may take before bits are halved; it takes `least_steps` on the fastest link."""
    return max(MOST_PASS, 2.1 * least_steps)


@dataclass(slots=True)
class Adaptation:
    """What the owner has chosen for one stream, and what it has measured in the current period.

    Call `end_period` after each step. If it returns True, call `choose`, `choose_offer_bits`, `choose_bundle` and
    `begin_period`, in that order.
    """

    window: int  # exchanges at a time
    bits: int = WIDTHS[0]  # of the replies; at first the fewest, since the link may be slow
    offer_bits: int = WIDTHS[0]
    agreement: float | None = None  # |sum of the offers|^2 / sum of |offer|^2, which is 1 if they are independent
    bundle: int = 1  # exchanges that begin together, and so share their messages
    exchanges_s: float = 0.0  # exchanges a second in the last period
    slowness: float = 0.0  # time of a pass with these bits, over the time that it may take
    began: tuple[float, float] = (-inf, 0.0)  # the start of this period, by the clock and in the node's active time
    exchanges: int = 0  # completed in this period
    exchanges_at_step: int = 0  # the value of `exchanges` at the end of the last step
    held_back: int = 0  # steps of this period at which the processor was the limit, minus its other steps
    steady: int = 0  # periods that are left of `_STEADY_PERIODS`
    answers_s: dict[int, float] = field(default_factory=dict)  # by member, its quickest answer in this period
    slow_periods: dict[int, int] = field(default_factory=dict)  # by member, the periods in a row in which it was slow

    def begin_period(self, now_s: float, active_s: float) -> None:
        """Begin a new period, and forget what the last one has counted."""
        self.began = now_s, active_s
        self.exchanges = 0
        self.exchanges_at_step = 0
        self.held_back = 0
        self.answers_s = {}

    def end_period(self, now_s: float, active_s: float, step_s: float, is_held_back: bool) -> bool:
        """Count a step, and return whether the period is over. A period in which the node has paused begins again.

        A period ends only in a step with an exchange. On a slow link it has just one or two, so that the measured rate
        would be far off if it ended at any other time.
        """
        began_s, began_active_s = self.began
        elapsed_s = now_s - began_s
        self.held_back += 1 if is_held_back else -1
        has_exchanged = self.exchanges > self.exchanges_at_step
        self.exchanges_at_step = self.exchanges
        longest_s = 2 * (active_s - began_active_s) + _PERIOD_STEPS * step_s  # any longer, and the node has paused
        if not 0 <= elapsed_s <= longest_s or elapsed_s == inf:
            self.begin_period(now_s, active_s)
            return False
        is_long = elapsed_s >= _PERIOD_STEPS * step_s > 0
        if not (has_exchanged and is_long and self.exchanges >= self._count_enough(elapsed_s / step_s)):
            return False
        self.exchanges_s = self.exchanges / elapsed_s
        return True

    def _count_enough(self, steps: float) -> int:
        """Return the exchanges that a period needs: two windows, or one after many steps, so that a drop shows soon."""
        return self.window * (2 if steps < 3 * _PERIOD_STEPS else 1)

    def choose(self, owned: int, allowed_s: float, round_trip_s: float, window: int, most_window: int) -> None:
        """Choose the window and the bits of the replies, after a period.

        Args:
            owned: how many fragments the node owns, each of which it exchanges once in a pass.
            allowed_s: how long a pass may take before bits are halved.
            window: the window on a link without latency.
            most_window: the largest window that is allowed.
        """
        earlier_window = self.window
        self.window = min(window + int(1.25 * self.exchanges_s * round_trip_s), most_window)
        allowed_s = max(allowed_s, 3 * round_trip_s * max(owned / most_window, 1))
        self.slowness = owned / self.exchanges_s / allowed_s
        self.steady = max(self.steady - 1, 0)
        is_held_back = self.held_back > 0
        is_roomy = self.slowness < _ROOMY.get(self.bits, 0) or (is_held_back and not self.steady)
        if is_held_back:  # so that the link does not count as slow
            self.slowness = min(self.slowness, 0.45 if self.steady else 0.3)
        if self.window <= earlier_window:  # if the window has grown, the old one was the limit, and not the bits
            while self.slowness > 1 and self.bits > WIDTHS[0]:
                self.bits //= 2
                self.slowness /= 2
                self.steady = _STEADY_PERIODS
        if is_roomy and self.bits < WIDTHS[-1]:
            self.bits *= 2
            self.slowness *= 2

    @property
    def measures_agreement(self) -> bool:
        """Whether to measure the agreement in the exchange that ends now: a period's first, at the fewest bits."""
        return self.exchanges == 0 and self.bits == WIDTHS[0] and self.slowness > 0

    def record_agreement(self, agreement: float) -> None:
        """Add the agreement of one exchange's offers to the moving average."""
        if isfinite(agreement):
            self.agreement = agreement if self.agreement is None else (self.agreement + agreement) / 2

    def choose_offer_bits(self, *, has_one_group: bool) -> None:
        """Choose the bits of the offers. They get one bit only if all nodes are in one group, and that is too slow."""
        if self.bits > WIDTHS[0] or self.agreement is None:
            self.offer_bits = self.bits
            self.agreement = None
        elif self.agreement > _AGREEING[self.offer_bits] and self.slowness > 1 and has_one_group:
            self.offer_bits = 1
        else:
            self.offer_bits = 4 if self.agreement < _CANCELLING[self.offer_bits] else 2

    def choose_bundle(self, owned: int, most_window: int) -> None:
        """Choose how many exchanges share a message, and widen the window for them.

        A bundle is as long as one fragment at 8 bits, unless the window would then exceed `most_window`, or an
        eighth of the `owned` fragments.
        """
        self.bundle = WIDTHS[-1] // self.bits
        while self.bundle > 1 and self.window + 2 * (self.bundle - 1) > min(owned // 8, most_window):
            self.bundle //= 2
        self.window += 2 * (self.bundle - 1)
