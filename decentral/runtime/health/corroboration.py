"""Finds out whether the other nodes have made a jump like this node's, by reading their reports.

A jump is a change far larger than a node's earlier ones. If most nodes jump, as after a restart of the learning rate's
schedule, the jump is corroborated. Otherwise it is a spike, which `spike_guard` acts on.
"""

from collections.abc import Callable, Collection
from math import inf
from time import monotonic

from decentral.runtime.coordination.reports import Activity, Jump, Report, Reports

SIMILAR = 10.0
"""Factor by which the jumps of two nodes may differ if they have the same cause."""
STEPS_TO_FOLLOW = 2
"""In an asynchronous run, a node that takes this many further steps without a jump counts as not jumping."""
LONG_WAIT_S = 1.0
"""A node that has waited for this many seconds is assumed to be waiting for the node that has jumped."""
LONGEST_S = 60.0
"""Seconds after which nodes that have neither jumped nor gone on are left out of the count."""


class Corroboration:
    """Counts the nodes that share one jump of this node. Call `decide` until it gives an answer.

    Args:
        quantity: what has jumped, `spike_guard.MODEL` or `spike_guard.GRADIENT`.
        place: the round of the jump, and how often the node had communicated in that round; None in an asynchronous
            run, and with tokens.
        list_others: returns the other nodes that train with this node.

    Attributes:
        is_first: whether no other node is known to have made a recent jump before this node did.
    """

    def __init__(
        self,
        reports: Reports,
        quantity: str,
        jump: Jump,
        place: tuple[int, int] | None,
        list_others: Callable[[], Collection[int]],
    ) -> None:
        self._reports = reports
        self._quantity = quantity
        self._jump = jump
        self._place = place
        self._list_others = list_others
        self._deadline_s = monotonic() + LONGEST_S
        self._old_numbers: dict[int, int] = {}  # by node, the number of the first report read, which may be old
        self._first_steps: dict[int, int] = {}  # by node, the steps in its first newer report
        self.is_first = True

    def decide(self, *, is_final: bool = False) -> bool | None:
        """Return whether most nodes, this node included, show such a jump; None if that is not known yet.

        Args:
            is_final: whether to decide now, and count the undecided nodes as not jumping.
        """
        answers = [self._read_answer(node) for node in self._list_others()]
        showing = 1 + answers.count(True)
        denying = answers.count(False)
        undecided = answers.count(None)
        if showing > denying + undecided:
            return True
        if is_final or denying >= showing + undecided:
            return False
        return showing > denying if monotonic() > self._deadline_s else None

    def _read_answer(self, node: int) -> bool | None:
        """Return whether a node shows a similar jump, or such changes are usual for it; None if it may yet jump."""
        report = self._reports.read(node)
        if report is None:
            return None
        jump = report.jumps.get(self._quantity)
        if jump is not None and jump.number < self._jump.number:
            self.is_first = False
        if jump is not None and self._is_similar(jump):
            return True
        # A spike that has spread makes the other nodes jump too, and then raises the size that is usual for them.
        has_followed = jump is not None and jump.number > self._jump.number and jump.size < self._jump.size
        if not has_followed and report.usual.get(self._quantity, 0.0) >= self._jump.size:
            return True
        if report.activity == Activity.ENDED:
            return False
        old_number = self._old_numbers.setdefault(node, report.number)
        if report.number == old_number:  # the report may be from before the jump
            return None
        return False if self._has_gone_on(node, report) else None

    def _is_similar(self, other: Jump) -> bool:
        smaller, larger = sorted([other.size, self._jump.size])
        return smaller == inf or larger <= SIMILAR * smaller

    def _has_gone_on(self, node: int, report: Report) -> bool:
        """Whether a node is past the point of its training at which it would have jumped."""
        waits = report.activity == Activity.WAITING and report.activity_s >= LONG_WAIT_S
        if self._place is not None:
            round, effects = self._place
            # A node that waits with no effect counted is outside of a step, such as in an average of the models.
            waits_further_on = waits and not 0 < report.effects <= effects
            return report.steps > round or (report.steps == round and waits_further_on)
        if waits:
            return True
        first_steps = self._first_steps.setdefault(node, report.steps)
        return report.steps >= first_steps + STEPS_TO_FOLLOW
