"""What a node knows of its own pace and its neighbors': who is late, and whether it has stood still itself.

Times are measured in steps of the fastest node nearby, so that no option depends on the model or on the network.

A node's active time is what it has spent in steps, without pauses. It has stood still if a neighbor's active time has
gained on its own. Unequal speeds and common pauses gain nothing. Nor do delays: a message shows the least that its
sender is ahead now, and an answer the most that it was ahead when the request left.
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
_PROBE = -1  # in place of the number of a request


@dataclass(slots=True)
class Neighbor:
    heard_s: float  # its last message
    lead_s: float  # the most that its active time was ahead of the node's, before the node's last pause
    active_s: float = 0.0  # as it has last said
    step_s: float = inf
    answer_s: float = inf  # how long it usually takes to answer a request; infinite before the first answer
    late_s: float = 0.0  # how long a late answer has taken, until a later request is answered in time
    late_until_s: float = -inf  # when that came
    probed_s: float = inf  # when the node sent the probe that it has yet to echo
    pinged_s: float = inf  # the same of a ping
    round_trip_s: float = inf  # the shortest since the links were last idle, at the beginning of a segment
    overdue: dict[int, float] = field(default_factory=dict)  # by number, when the requests began that were given up
    is_done: bool = False
    is_dead: bool = False
    is_held_back: bool = False  # by its processor


@dataclass(slots=True)
class Pace:
    """Steps and times, by the node's clock."""

    neighbors: dict[int, Neighbor] = field(default_factory=dict)
    steps: int = 0
    active_s: float = 0.0
    news: int = 0  # grows whenever the node or a neighbor has stepped
    own_step_s: float = inf
    step_s: float = inf  # of the fastest of them
    stepped_s: float = -inf  # end of the last step
    pause_end_s: float = -inf
    stood_until_s: float = -inf  # end of the last pause in which a neighbor went on
    is_done: bool = False
    is_held_back: bool = False  # by the node's processor, at its last step

    def meet(self, node: int, now_s: float, *, is_first: bool = False) -> None:
        """Begin anew with a neighbor. Only at the first meeting is it known that neither has stepped."""
        self.neighbors[node] = Neighbor(now_s, 0.0 if is_first else inf)

    def count_step(self, now_s: float) -> None:
        """Record the end of a step."""
        spent_s = now_s - self.stepped_s
        usual_s = self.own_step_s
        self.mark_active(now_s)
        if usual_s in (0, inf):
            self.own_step_s = spent_s
        else:
            spent_s = min(spent_s, LATE * usual_s)  # so that an evaluation between two steps hardly counts
            self.own_step_s, self.active_s = 0.8 * usual_s + 0.2 * spent_s, self.active_s + spent_s
        self.steps, self.news = self.steps + 1, self.news + 1
        self._update_step_s()

    def mark_active(self, now_s: float) -> None:
        """Record that the node does not stand still at this time."""
        if self._is_pausing(now_s):
            self.pause_end_s = now_s
        self.stepped_s = now_s

    def _is_pausing(self, now_s: float) -> bool:
        return now_s - self.stepped_s >= STANDSTILL * self.step_s

    def hear(self, sender: int, head: Head, now_s: float) -> None:
        """Record what each message says of its sender's pace."""
        neighbor = self.neighbors[sender]
        self.news += (head.active_s, head.step_s) != (neighbor.active_s, neighbor.step_s)
        neighbor.active_s = head.active_s
        neighbor.heard_s = now_s
        neighbor.is_done = head.is_done
        neighbor.is_dead = False
        neighbor.is_held_back = head.is_held_back
        if neighbor.step_s != head.step_s:
            neighbor.step_s = head.step_s
            self._update_step_s()
        lead_s = head.active_s - self.active_s
        stepping_s = min(now_s - self.stepped_s, LATE * self.own_step_s)
        # The step under way is no pause yet, which matters at a slow node.
        if lead_s - neighbor.lead_s > STANDSTILL * head.step_s + (stepping_s if self.steps else 0.0):
            neighbor.lead_s = lead_s
            self.stood_until_s = max(self.stood_until_s, now_s if self._is_pausing(now_s) else self.pause_end_s)

    def _update_step_s(self) -> None:
        self.step_s = min([self.own_step_s, *(neighbor.step_s for neighbor in self.neighbors.values())])

    def is_outdated(self, averaged_s: float) -> bool:
        """Whether a fragment that was last averaged at this time has missed a standstill of the node."""
        return self.stood_until_s - averaged_s > STANDSTILL * self.step_s

    @property
    def is_anyone_held_back(self) -> bool:
        """Whether the processor of the node, or of a neighbor, limits the streams."""
        return self.is_held_back or any(each.is_held_back and not each.is_dead for each in self.neighbors.values())

    @property
    def outrun_s(self) -> float:
        """The time from which the node's next step is late."""
        return self.stepped_s + LATE * self.step_s

    def compute_patience_s(self, node: int) -> float:
        """Return how long to wait for a neighbor's answer."""
        neighbor = self.neighbors[node]
        if neighbor.answer_s == inf:
            return FIRST_PATIENCE * self.step_s
        return max(LEAST_PATIENCE * self.step_s, LATE * max(neighbor.answer_s, neighbor.late_s))

    def record_answer(self, node: int, began_s: float, now_s: float) -> None:
        """Learn how long a neighbor takes.

        A late answer may follow a pause, or come over a link that has become slower. So the next request gets more
        time, and only its answer counts as usual. Otherwise all would wait out the neighbor's next pause.
        """
        neighbor = self.neighbors[node]
        spent_s = now_s - began_s
        if began_s >= self.pause_end_s and now_s - self.stepped_s <= LATE * self.own_step_s:
            neighbor.lead_s = neighbor.active_s - self.active_s + spent_s
        patience_s = self.compute_patience_s(node)
        if neighbor.answer_s == inf:
            neighbor.answer_s = spent_s
        elif spent_s > patience_s > 0:
            neighbor.late_s = min(spent_s, 2 * patience_s)
            neighbor.late_until_s = now_s
        elif began_s >= neighbor.late_until_s:
            neighbor.answer_s = max(0.9 * neighbor.answer_s, spent_s)
            neighbor.late_s = 0.0

    def begin_probes(self, now_s: float) -> list[int]:
        """Return the neighbors to probe, since they are silent; those that have not echoed in time are late.

        Requests find most late members, but a node may own no fragment, or have all its own in flight to the late one.
        """
        silent = []
        for node, neighbor in self.neighbors.items():
            patience_s = self.compute_patience_s(node)
            if now_s - neighbor.probed_s > patience_s:
                neighbor.overdue[_PROBE] = neighbor.probed_s
            elif now_s - neighbor.heard_s > patience_s and neighbor.probed_s == inf and not neighbor.is_dead:
                neighbor.probed_s = now_s
                silent.append(node)
        return silent

    def end_probe(self, node: int, now_s: float) -> None:
        """Record a neighbor's echo."""
        neighbor = self.neighbors[node]
        neighbor.overdue.pop(_PROBE, None)
        self.record_answer(node, neighbor.probed_s, now_s)
        neighbor.probed_s = inf

    def end_ping(self, node: int, now_s: float) -> None:
        """Record the answer to a ping."""
        neighbor = self.neighbors[node]
        if neighbor.pinged_s <= now_s:
            neighbor.round_trip_s = min(neighbor.round_trip_s, now_s - neighbor.pinged_s)
        neighbor.pinged_s = inf

    def awaits_pongs(self, nodes: list[int], now_s: float) -> bool:
        """Return whether one of some nodes has yet to answer a recent ping."""
        pings_s = (self.neighbors[node].pinged_s for node in nodes if node in self.neighbors)
        return any(0 <= now_s - pinged_s < LEAST_PATIENCE * self.step_s for pinged_s in pings_s)

    def find_round_trip_s(self, nodes: list[int]) -> float:
        """Return the longest known round trip to some nodes."""
        trips_s = (self.neighbors[node].round_trip_s for node in nodes if node in self.neighbors)
        return max((trip_s for trip_s in trips_s if trip_s < inf), default=0.0)
