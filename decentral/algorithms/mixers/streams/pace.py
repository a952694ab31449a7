"""What a node knows of its own pace and its neighbors': who is late, and whether it has stood still itself.

Times are measured in steps of the fastest node nearby, so that no option depends on the model or on the network.
"""

from dataclasses import dataclass, field
from math import inf

from decentral.algorithms.mixers.streams.messages import Head

FIRST_PATIENCE, LEAST_PATIENCE = 100, 12
"""Steps for which an owner waits for a member: before its first answer, and at least."""
LATE = 4
"""How many times longer than usual an answer, or the node's own step, takes if it is late."""
STANDSTILL = 50
"""Steps of a neighbor, during one pause of the node, after which the node is out of date."""


@dataclass(slots=True)
class Neighbor:
    steps: int  # as it has last said
    at_step: int  # the same at this node's last step
    at_pause: int  # and before this node's last pause
    step_s: float = inf
    answer_s: float = inf  # how long it usually takes to answer a request; infinite before the first answer
    overdue: dict[int, float] = field(default_factory=dict)  # by number, when the requests began that were given up
    is_done: bool = False
    is_dead: bool = False


@dataclass(slots=True)
class Pace:
    """Steps and times, by the node's clock."""

    neighbors: dict[int, Neighbor] = field(default_factory=dict)
    steps: int = 0
    news: int = 0  # grows whenever the node or a neighbor has stepped
    own_step_s: float = inf
    step_s: float = inf  # of the fastest of them
    stepped_s: float = -inf  # end of the last step
    pause_end_s: float = -inf
    pause_steps: int = 0  # the node's steps at that time
    stood_until_s: float = -inf  # end of the last pause in which a neighbor went on
    is_done: bool = False

    def meet(self, node: int) -> None:
        """Begin anew with a neighbor."""
        self.neighbors[node] = Neighbor(self.steps, self.steps, self.steps)

    def count_step(self, now_s: float) -> None:
        """Record the end of a step."""
        spent_s, usual_s = now_s - self.stepped_s, self.own_step_s
        # Clipped, so that an evaluation between two steps hardly counts.
        self.own_step_s = spent_s if usual_s in (0, inf) else 0.8 * usual_s + 0.2 * min(spent_s, LATE * usual_s)
        self.steps, self.news = self.steps + 1, self.news + 1
        self._update_step_s()
        self.mark_active(now_s)

    def mark_active(self, now_s: float) -> None:
        """Record that the node does not stand still at this time."""
        has_paused = self.stepped_s == -inf or now_s - self.stepped_s > STANDSTILL * self.step_s
        if has_paused:
            self.pause_end_s, self.pause_steps = now_s, self.steps
        for neighbor in self.neighbors.values():
            neighbor.at_pause = neighbor.at_step if has_paused else neighbor.at_pause
            neighbor.at_step = neighbor.steps
        self.stepped_s = now_s

    def hear(self, sender: int, head: Head, now_s: float) -> None:
        """Record what each message says of its sender's pace."""
        neighbor = self.neighbors[sender]
        self.news += head.steps != neighbor.steps
        neighbor.steps, neighbor.is_done, neighbor.is_dead = head.steps, head.is_done, False
        if neighbor.step_s != head.step_s:
            neighbor.step_s = head.step_s
            self._update_step_s()
        # Both conditions are needed: all nodes may pause together, and after a jam a link brings many steps at once.
        if now_s - self.stepped_s > STANDSTILL * self.step_s and head.steps - neighbor.at_step > STANDSTILL:
            self.stood_until_s = now_s
        elif head.steps - neighbor.at_pause > STANDSTILL + LEAST_PATIENCE * (self.steps - self.pause_steps):
            self.stood_until_s = max(self.stood_until_s, self.pause_end_s if not self.is_done else -inf)

    def _update_step_s(self) -> None:
        self.step_s = min([self.own_step_s, *(neighbor.step_s for neighbor in self.neighbors.values())])

    def is_outdated(self, averaged_s: float) -> bool:
        """Whether a fragment that was last averaged at this time has missed a standstill of the node."""
        return self.stood_until_s - averaged_s > STANDSTILL * self.step_s

    @property
    def outrun_s(self) -> float:
        """The time from which the node's next step is late."""
        return self.stepped_s + LATE * self.step_s

    def compute_patience_s(self, node: int) -> float:
        """Return how long to wait for a neighbor's answer."""
        answer_s = self.neighbors[node].answer_s
        return FIRST_PATIENCE * self.step_s if answer_s == inf else max(LEAST_PATIENCE * self.step_s, LATE * answer_s)

    def record_answer(self, node: int, spent_s: float) -> None:
        """Learn how long a neighbor takes; at once if it gets slower, but not all of one long pause."""
        neighbor = self.neighbors[node]
        if neighbor.answer_s != inf:
            spent_s = max(0.9 * neighbor.answer_s, min(spent_s, 2 * self.compute_patience_s(node) or inf))
        neighbor.answer_s = spent_s
