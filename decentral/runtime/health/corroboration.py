"""Finds out from their reports whether the other nodes have made a jump too, as after a restart of the schedule."""

from collections.abc import Callable, Collection
from math import inf
from time import monotonic

from decentral.runtime.health.reports import Activity, Jump, Report, Reports

SIMILAR = 10.0
"""Factor by which the jumps of two nodes may differ if they have the same cause."""
STEPS_TO_FOLLOW = 2
"""Steps that another node of an asynchronous method may take until it jumps too."""
LONG_WAIT_S = 1.0
"""A node that has waited so long is taken to wait for the one that asks."""
LONGEST_S = 60.0
"""Seconds after which nodes that have neither jumped nor gone on are left out of the count."""


class Corroboration:
    """The question of one node after a jump.

    Args:
        quantity: that has jumped.
        place: the round in which it has, and how often that had communicated; None in an asynchronous run.
        list_others: returns the other nodes that train with this one.

    Attributes:
        is_first: whether no other node is known to have made a recent jump before this one.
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
        self._old_numbers: dict[int, int] = {}  # by node, of the report that was there before the jump
        self._first_steps: dict[int, int] = {}  # by node, in its first report after that
        self.is_first = True

    def decide(self, *, is_final: bool = False) -> bool | None:
        """Return whether most nodes show as much, this one included; None if that is not known yet.

        Args:
            is_final: whether nodes that have not jumped so far count as such that will not.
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
        report = self._reports.read(node)
        if report is None:
            return None
        jump = report.jumps.get(self._quantity)
        if jump is not None and jump.number < self._jump.number:
            self.is_first = False
        if report.usual.get(self._quantity, 0.0) >= self._jump.size or (jump is not None and self._is_similar(jump)):
            return True
        if report.activity == Activity.ENDED:
            return False
        if self._old_numbers.setdefault(node, report.number) == report.number:
            return None
        return False if self._has_gone_on(node, report) else None

    def _is_similar(self, other: Jump) -> bool:
        smaller, larger = sorted([other.size, self._jump.size])
        return smaller == inf or larger <= SIMILAR * smaller

    def _has_gone_on(self, node: int, report: Report) -> bool:
        """Whether a node is past the place at which it would have jumped."""
        waits = report.activity == Activity.WAITING and report.activity_s >= LONG_WAIT_S
        if self._place is not None:
            round, effects = self._place
            waits_further_on = waits and not 0 < report.effects <= effects  # without effects, as for an average
            return report.steps > round or (report.steps == round and waits_further_on)
        return waits or report.steps >= self._first_steps.setdefault(node, report.steps) + STEPS_TO_FOLLOW
