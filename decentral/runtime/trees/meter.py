"""Measures what the tree all-reduce gains over DDP, says so in one line, and chooses the bits of `bits="auto"`.

Ordinary steps are only timed. Before a few steps, all ranks hold a *review*: they probe the trees, each predicts its
step for all bits, and they take the slowest rank's predictions. So all have the same numbers, and decide alike. Fixed
bits have one review. `auto` chooses in the first, and later ones change the bits only if several in a row want that.
"""

import logging
from collections.abc import Callable
from functools import partial
from math import ceil, inf
from statistics import median, median_low
from time import perf_counter
from typing import NamedTuple

from torch import Tensor

from decentral.compression.trees import bit_choice
from decentral.compression.trees.bit_choice import CANDIDATES, BitSetting, Message, TreeLinks, compute_speed
from decentral.compression.trees.memory import TreeMemory
from decentral.runtime.events import log_event
from decentral.runtime.trees.lanes import Lanes
from decentral.runtime.trees.place import TreeRank
from decentral.runtime.trees.step_times import StepTimes, TimedStep
from decentral.runtime.trees.tree_probe import TreeProbe
from decentral.topology.trees.hops import Stage

WARM_UP_STEPS = 2
"""They connect, compile, and rebuild DDP's buckets."""
TIMED_STEPS = 3
FIRST_REVIEW = WARM_UP_STEPS + TIMED_STEPS + 1
REPORTED_STEPS = FIRST_REVIEW + TIMED_STEPS + 1
"""By this step, the bits that `auto` has chosen first are timed."""
REVIEW_S = 60.0
"""The shortest time between two reviews."""
REVIEW_SHARE = 0.005
"""The largest share of the time that reviews take while they want no change."""
CONFIRMATIONS = 3
"""Reviews in a row that must want more bits, or fewer, before a choice is revised."""
WORTHWHILE = 1.03
"""The smallest gain for which a review wants other bits."""
_BUSY_SHARES = (0.85, 0.8, 0.75, 0.7)
"""Of the probe's bandwidth, buckets get one of these: links idle while the lanes wait for norms and for other ranks,
and longer on a slow processor. A review takes the one that best explains the timed steps."""
_NOTABLE = 1.1
"""The smallest gain for which the line names other bits than the fixed ones."""


class Review(NamedTuple):
    """What all ranks have agreed on.

    Attributes:
        ratio: the communication ratio.
        ddp_step_s: the predicted step of plain DDP.
        steps_s: the predicted steps by bits: `CANDIDATES`, and the bits in use.
        spent_s: on the review.
    """

    ratio: float
    ddp_step_s: float
    steps_s: dict[float, float]
    spent_s: float

    def compute_gain(self, bits: float, present: float) -> float:
        """Return how many times as fast as the present bits some others should reach a loss."""
        return compute_speed(bits, self.steps_s[bits]) / compute_speed(present, self.steps_s[present])


class GainMeter:
    """One rank's measurements. All ranks call `begin_step` together, and submit their buckets to `times`.

    Attributes:
        bits: of the step under way.
        steps: that have begun.
        has_reported: whether the line on the present bits has been logged, or left to another rank.
        is_silent: whether another rank logs that line.
        max_in_node: as in `TreeProbe`. The owner of ranks that hold shards sets it before the first step.
    """

    def __init__(self, place: TreeRank, bits: BitSetting, lanes: Lanes) -> None:
        self._place = place
        self._lanes = lanes
        self._is_auto = bits == bit_choice.AUTO and place.nodes > 1
        self._has_chosen = False
        self.bits: float = bit_choice.find_first_bits(bits)
        if place.nodes == 1:
            self.bits = 32  # nothing leaves the node
        self.steps = 0
        self.has_reported = False
        self.is_silent = place.rank > 0
        self.max_in_node: Callable[[float], float] = float
        self.times = StepTimes(lanes, _StageBytes(place).count)
        self.times.leave_out(WARM_UP_STEPS)
        self._review: Review | None = None
        self._next_review = FIRST_REVIEW if place.nodes > 1 else inf
        self._wishes = 0  # reviews in a row that have wanted more bits; negative if fewer

    def begin_step(self, memory: TreeMemory) -> bool:
        """Count a step, and hold a review if one is due; return whether the bits have changed."""
        before = self.bits
        self.steps += 1
        self.times.end_step()
        if self._is_auto and self.steps == 1:
            self._resume_choice(memory)
        if self.steps == self._next_review:
            self._hold_review()
        self.times.times_codec = self._next_review - self.steps <= TIMED_STEPS
        memory.use_bits(self.bits, is_chosen=self._has_chosen)
        if not self.has_reported and self._review is not None and len(self.times.recent) >= TIMED_STEPS:
            self._report(self._review)
        return self.bits != before

    def omit_review(self) -> None:
        """Send no test messages if the bits are fixed, and so log no line. All ranks call it before the first step."""
        if not self._is_auto:
            self._next_review = inf

    def read_statistics(self) -> dict[str, int | float]:
        """Return `bits`, and after the first review `ratio` and `speedup`; see `decentral.stats`."""
        if self._review is None:
            return {"bits": self.bits}
        return {"bits": self.bits, "ratio": self._review.ratio, "speedup": self._estimate_speedup(self._review)}

    def _open_probe(self) -> TreeProbe:
        return TreeProbe(self._place, self._lanes, self.max_in_node)

    def _resume_choice(self, memory: TreeMemory) -> None:
        """Go on with the choice that any rank has loaded."""
        (saved,) = self._open_probe().agree([memory.chosen_bits or 0.0])
        self._has_chosen = saved in CANDIDATES
        self.bits = next((bits for bits in CANDIDATES if bits == saved), self.bits)

    def _hold_review(self) -> None:
        self._open_probe().wait_for_lanes()  # models that share a state have several steps under way
        self.times.end_step()
        review = self._review = self._measure()
        self._next_review = inf
        if not self._is_auto:
            return
        best = bit_choice.choose_bits(review.steps_s)
        if not self._has_chosen or self._count_wish(best, review) >= CONFIRMATIONS:
            self._adopt(best)
        pause_s = max(REVIEW_S, 0.0 if self._wishes else review.spent_s / REVIEW_SHARE)
        self._next_review = self.steps + max(ceil(pause_s / review.steps_s[self.bits]), TIMED_STEPS + 2)

    def _count_wish(self, best: float, review: Review) -> int:
        """Return how many reviews in a row have found bits on the side of `best` worth a change."""
        side = 1 if best > self.bits else -1
        if review.compute_gain(best, self.bits) < WORTHWHILE:
            self._wishes = 0
        elif self._wishes * side < 0:
            self._wishes = side
        else:
            self._wishes += side
        return abs(self._wishes)

    def _adopt(self, bits: float) -> None:
        if bits != self.bits:
            self.times.leave_out(1)  # which plans and compiles
            self.has_reported = False
        self.bits = bits
        self._has_chosen = True
        self._wishes = 0

    def _measure(self) -> Review:
        """Probe the trees, and predict the steps from a typical recent one."""
        began_s = perf_counter()
        recent = [*self.times.recent]
        step = median_low(recent)  # by its first field
        work = sum(bit_choice.estimate_work(bucket.matrices, self.bits) for bucket in step.buckets)
        element_s = median(each.codec_s for each in recent[-TIMED_STEPS:]) / max(work, 1.0)
        lengths = [sum(matrix.size for matrix in bucket.matrices) for bucket in step.buckets]
        probe = self._open_probe()
        links = probe.measure(4 * sum(lengths))
        predict_s = partial(_predict_step_s, step, links, element_s)
        timed_s = self._find_timed_step_s()
        share = min(_BUSY_SHARES, key=lambda share: abs(predict_s(self.bits, share) - timed_s))
        steps_s = {bits: predict_s(bits, share) for bits in (*CANDIDATES, self.bits)}
        nodes = self._place.nodes
        copy_s = links.compute_uplink_byte_s(self._place.packing)
        ring = links._replace(byte_s=copy_s * 2 * (nodes - 1) / nodes)  # what DDP's all-reduce sends
        ddp_sizes = [length * bucket.itemsize for length, bucket in zip(lengths, step.buckets, strict=True)]
        ddp_step_s = step.compute_s + bit_choice.predict_delay_s([*map(Message, step.leads_s, ddp_sizes)], ring)
        own = [4 * sum(lengths) * copy_s, step.compute_s, ddp_step_s, perf_counter() - began_s, *steps_s.values()]
        model_s, compute_s, ddp_step_s, spent_s, *slowest_s = probe.agree(own)
        return Review(model_s / compute_s, ddp_step_s, dict(zip(steps_s, slowest_s, strict=True)), spent_s)

    def _find_timed_step_s(self) -> float:
        return median(step.compute_s + step.waited_s for step in self.times.recent)

    def _measure_step_s(self, review: Review) -> float:
        """Return the seconds of a recent step, or their prediction if the bits are new."""
        return self._find_timed_step_s() if self.times.recent else review.steps_s[self.bits]

    def _estimate_speedup(self, review: Review) -> float:
        # The hook can only save the time of DDP's bytes, up to two models. A still shorter step has another cause.
        step_s = max(self._measure_step_s(review), review.ddp_step_s / (1 + 2 * review.ratio))
        return compute_speed(self.bits, step_s) * review.ddp_step_s

    def _report(self, review: Review) -> None:
        self.has_reported = True
        if self.is_silent:
            return
        step_s = self._measure_step_s(review)
        waited_s = median(step.waited_s for step in self.times.recent)
        speedup = self._estimate_speedup(review)
        line = (
            f"{bit_choice.describe_setting(self.bits, review.ratio, is_chosen=self._is_auto)}; a step takes "
            f"{step_s:.3g} s, and waits for {waited_s / step_s:.0%} of that; estimated speed-up over DDP {speedup:.2f}x"
        )
        best = bit_choice.choose_bits(review.steps_s)
        if not self._is_auto and (gain := review.compute_gain(best, self.bits)) >= _NOTABLE:
            line += f"; bits={best:g} should be {gain:.1f} times as fast"
        fields = {"bits": self.bits, "ratio": review.ratio, "waited_s": waited_s, "step_s": step_s, "speedup": speedup}
        log_event(logging.INFO, "gain", line, **fields)


def _predict_step_s(step: TimedStep, links: TreeLinks, element_s: float, bits: float, busy_share: float) -> float:
    """Return the seconds of a timed step in other bits, if the codec of 4 bits takes `element_s` for an element."""
    sizes = [bit_choice.count_message_bytes(bucket.matrices, bits) / busy_share for bucket in step.buckets]
    works_s = [element_s * bit_choice.estimate_work(bucket.matrices, bits) for bucket in step.buckets]
    messages = [*map(Message, step.leads_s, sizes, works_s)]
    return step.compute_s + bit_choice.predict_delay_s(messages, links, bit_choice.count_exchanges(bits))


class _StageBytes:
    """Counts what a rank's stages send to other nodes."""

    def __init__(self, place: TreeRank) -> None:
        self._node_ranks = place.node_ranks
        self._nodes = place.nodes

    def count(self, stage: Stage[Tensor]) -> int:
        nbytes = sum(message.nbytes for rank, message in stage.sends if rank not in self._node_ranks)
        if stage.maximum is not None:
            nbytes += 2 * (self._nodes - 1) * stage.maximum.nbytes // self._nodes
        if stage.all_to_all is not None:
            sizes = stage.all_to_all.sent_sizes
            within_node = sum(sizes[self._node_ranks.start : self._node_ranks.stop])
            nbytes += (sum(sizes) - within_node) * stage.all_to_all.sent.itemsize
        return nbytes
