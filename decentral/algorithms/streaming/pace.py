"""Tracks how fast a node and its neighbors step. Asynchronous streams ask it who is late, and what is out of date.

Limits are counted in steps of the fastest node nearby, so that no option depends on the model or on the network.

A node's active time is the time that it has spent in steps, without pauses, and every packet tells it. A neighbor's
lead is its active time minus the node's. If a lead jumps, the node has stood still while that neighbor trained on.
Unequal speeds and common pauses do not change a lead. Nor can a delay fake a jump: a packet gives a lower bound on the
present lead, and that is compared with an upper bound, which the answer to an earlier request gave.
"""

from dataclasses import dataclass, field
from math import inf

from decentral.algorithms.streaming.messages import Head

FIRST_PATIENCE = 100
"""Steps for which an owner waits for a member that has never answered yet."""
LEAST_PATIENCE = 12
"""Steps for which an owner waits for any member at least."""
LATE = 4
"""An answer, or the node's own step, is late if it takes this many times as long as usual."""
STANDSTILL = 50
"""Steps of a neighbor, during one pause of the node, after which the node is out of date."""
_PROBE = -1  # the key of a probe in `Neighbor.overdue`


@dataclass(slots=True)
class Neighbor:
    """What a node knows of one neighbor. Points in time are by the node's own clock."""

    heard_s: float  # when the neighbor's last packet came
    lead_s: float  # an upper bound on the neighbor's lead, from before the node's last pause
    active_s: float = 0.0  # the neighbor's active time, as of its last packet
    step_s: float = inf  # the usual duration of the neighbor's step, as of its last packet
    answer_s: float = inf  # how long it usually takes to answer a request; infinite before the first answer
    late_s: float = 0.0  # how long its last late answer took; 0 once it has answered a later request in time
    late_until_s: float = -inf  # when that late answer came
    probed_s: float = inf  # when the node sent a probe that is still unanswered
    pinged_s: float = inf  # when the node sent a ping that is still unanswered
    round_trip_s: float = inf  # the shortest one in this segment, at whose beginning the links were idle
    overdue: dict[int, float] = field(default_factory=dict)  # by number, the start of requests whose deadline it missed
    is_done: bool = False  # whether it has taken its last step of the segment
    is_dead: bool = False
    is_held_back: bool = False  # whether its processor allows it no more exchanges


@dataclass(slots=True)
class Pace:
    """The steps and times of a node and of its neighbors, by the node's clock."""

    neighbors: dict[int, Neighbor] = field(default_factory=dict)
    steps: int = 0
    active_s: float = 0.0  # the time that the node has spent in steps
    news: int = 0  # a counter that grows whenever the node steps, or learns that a neighbor has stepped
    own_step_s: float = inf  # the usual duration of the node's step
    step_s: float = inf  # the shortest usual step of the node and its neighbors
    stepped_s: float = -inf  # when the last step ended
    pause_end_s: float = -inf  # when the last pause ended that was at least `STANDSTILL` steps long
    stood_until_s: float = -inf  # when the last such pause ended during which a neighbor trained on
    is_done: bool = False  # whether the node has taken its last step of the segment
    is_held_back: bool = False  # whether the node's processor allowed no more exchanges at its last step

    def meet(self, node: int, now_s: float, *, is_first: bool = False) -> None:
        """Start a new record of a neighbor. `is_first` says that neither node has stepped, so that the lead is 0."""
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
            self.own_step_s = 0.8 * usual_s + 0.2 * spent_s
            self.active_s += spent_s
        self.steps += 1
        self.news += 1
        self._update_step_s()

    def mark_active(self, now_s: float) -> None:
        """Record that the node is running now, which ends a pause if there was one."""
        if self._is_pausing(now_s):
            self.pause_end_s = now_s
        self.stepped_s = now_s

    def _is_pausing(self, now_s: float) -> bool:
        return now_s - self.stepped_s >= STANDSTILL * self.step_s

    def hear(self, sender: int, head: Head, now_s: float) -> None:
        """Record what a packet says of its sender's pace, and notice if this node has stood still. Call it for each."""
        neighbor = self.neighbors[sender]
        if head.active_s != neighbor.active_s or head.step_s != neighbor.step_s:
            self.news += 1
        neighbor.active_s = head.active_s
        neighbor.heard_s = now_s
        neighbor.is_done = head.is_done
        neighbor.is_dead = False
        neighbor.is_held_back = head.is_held_back
        if neighbor.step_s != head.step_s:
            neighbor.step_s = head.step_s
            self._update_step_s()
        lead_s = head.active_s - self.active_s
        # The step under way is not in `active_s` yet, but it is no pause. That matters at a slow node.
        stepping_s = min(now_s - self.stepped_s, LATE * self.own_step_s) if self.steps else 0.0
        if lead_s - neighbor.lead_s > STANDSTILL * head.step_s + stepping_s:
            neighbor.lead_s = lead_s
            pause_end_s = now_s if self._is_pausing(now_s) else self.pause_end_s
            self.stood_until_s = max(self.stood_until_s, pause_end_s)

    def _update_step_s(self) -> None:
        self.step_s = min([self.own_step_s, *(neighbor.step_s for neighbor in self.neighbors.values())])

    def is_outdated(self, averaged_s: float) -> bool:
        """Return whether a fragment that was last averaged at `averaged_s` is out of date: the node has stood still."""
        return self.stood_until_s - averaged_s > STANDSTILL * self.step_s

    @property
    def is_anyone_held_back(self) -> bool:
        """Whether the processor of the node, or of a neighbor, limits the streams."""
        return self.is_held_back or any(other.is_held_back and not other.is_dead for other in self.neighbors.values())

    @property
    def outrun_s(self) -> float:
        """The time from which the node's next step counts as late; exchanges then stop waiting for its snapshots."""
        return self.stepped_s + LATE * self.step_s

    def compute_patience_s(self, node: int) -> float:
        """Return how long to wait for a neighbor's answer."""
        neighbor = self.neighbors[node]
        if neighbor.answer_s == inf:
            return FIRST_PATIENCE * self.step_s
        return max(LEAST_PATIENCE * self.step_s, LATE * max(neighbor.answer_s, neighbor.late_s))

    def record_answer(self, node: int, began_s: float, now_s: float) -> None:
        """Learn how long a neighbor takes to answer, from its answer to a request or probe of the time `began_s`.

        A late answer may follow a pause, or come over a link that has become slower. So the next request gets more
        time, and only its answer counts as usual. Otherwise all would wait out the neighbor's next pause.
        """
        neighbor = self.neighbors[node]
        spent_s = now_s - began_s
        if began_s >= self.pause_end_s and now_s - self.stepped_s <= LATE * self.own_step_s:
            # The node has not paused since the request, so this bounds the lead from above.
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
        """Return the silent neighbors that are to get a probe now, and mark as late those whose echo is overdue.

        Requests find most late members. But a node may own no fragment, or all its fragments may wait for the late one.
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
        """Record that a neighbor has answered a probe."""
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
        """Return whether any of `nodes` has yet to answer a recent ping."""
        pings_s = (self.neighbors[node].pinged_s for node in nodes if node in self.neighbors)
        return any(0 <= now_s - pinged_s < LEAST_PATIENCE * self.step_s for pinged_s in pings_s)

    def find_round_trip_s(self, nodes: list[int]) -> float:
        """Return the longest measured round trip to any of `nodes`; 0 if none has been measured."""
        trips_s = (self.neighbors[node].round_trip_s for node in nodes if node in self.neighbors)
        return max((trip_s for trip_s in trips_s if trip_s < inf), default=0.0)
