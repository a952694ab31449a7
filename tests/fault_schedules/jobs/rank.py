"""The script of a simulated rank: it loads, trains in loops, saves, averages and exits, as under `decentral.wrap`.

The decisions are those of the real parts. What threads do in a real rank, such as waiting for a collective, is
imitated here.
"""

from collections.abc import Callable
from math import inf

from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.coordination.loop_end import LoopEnd, Reason
from decentral.runtime.coordination.meeting import Place
from decentral.runtime.coordination.reports import Position
from decentral.runtime.transport.survival.notices import EVERY_EXCHANGE, Rumor, Standing
from tests.fault_schedules.jobs.links import Link
from tests.fault_schedules.jobs.process import Process, Script, State
from tests.fault_schedules.jobs.schedule import LOOP_STEPS, LOOPS, PATIENCE_S, TIMEOUT_S

NO_END = 10**9


class Rank(Process):
    """A process with its script.

    Attributes:
        collective: the loop and the name of the collective in which the node waits.
        members: the nodes of its last collective.
    """

    collective: tuple[int, str] | None = None
    members: tuple[int, ...] | None = ()

    def run_script(self, *, returns: bool) -> Script[None]:
        if returns:
            self._learn_of_others()
        yield from self.network.enter(self, "load")
        yield from self._agree_on_start(returns=returns)
        while self.state.loop < LOOPS:
            self.report.position = Position(self.state.loop + 1)
            self.is_in_loop = True
            yield from self._train_streams() if self.schedule.streams else self._train_rounds()
            self.is_in_loop = False
            yield from self.network.enter(self, "save")
            if self.schedule.streams:
                yield from self.meet(Place("save", "state_dict", PATIENCE_S, self.report.position, is_repeated=True))
            self.network.save(self)
            yield from self._average()
            self.state.loop += 1
        if self.companions[:1] == (self.node,) and (yield from self.await_decision(self.stands_for_job)):
            self.network.see_saver(self)
        yield from self.network.enter(self, "exit")
        yield from self.meet(Place("end", "shutdown", TIMEOUT_S, self.report.position, is_repeated=True))
        if not self.membership.is_left_out and self.membership.policy.standing.is_job:
            self.host.ending.report_last_step()
        self.report.has_finished = True
        self.reports.write(self.node, self.report)

    def stands_for_job(self) -> bool:
        return self.quorum.is_reached(self.companions, self.membership.find_cohort())

    def _learn_of_others(self) -> None:
        liveness = self.host.liveness
        self.membership.incarnation = liveness.read_version(self.node) | 1
        self.membership.note(Rumor(self.node, self.membership.incarnation))
        for node in self.schedule.graph:
            self.membership.note(Rumor(node, liveness.read_version(node)))

    def _agree_on_start(self, *, returns: bool) -> Script[None]:
        if not returns:
            outcome = yield from self.meet(Place("start", "its first loop", TIMEOUT_S, steps=0), self.state.step)
            if self.node in outcome.values and not self.membership.is_left_out:
                newest = max(outcome.values.values())
                self.state = State(newest // LOOP_STEPS, newest, newest)
                self.membership.policy.standing = Standing(newest)
                return
            self.membership.leave("it has come too late for the start")
        living = [node for node in self.schedule.graph if node != self.node and not self.host.liveness.is_dead(node)]
        job_step = max((report.shown_step for report in self.reports.read_many(living) if report), default=0)
        if self.state.step == self.state.origin > job_step:
            self.network.counts["leads"] += 1
            self.membership.drop_all()
            self.membership.take_lead(self.state.step)
        else:
            self.state = State(0, 0, 0)

    def _train_rounds(self) -> Script[None]:
        membership = self.membership
        while True:
            if membership.is_left_out:
                yield from self.come_back()
            if self.state.step >= (self.state.loop + 1) * LOOP_STEPS:
                return
            self.admit(self.state.step, NO_END)
            yield from self._compute()
            membership.begin_exchange((self.state.step, 0))
            if not membership.is_left_out:
                yield from self._exchange(self.list_links())
                self.state.step += 1
            membership.activity.set_stepping(False)

    def _compute(self) -> Script[None]:
        self.has_just_returned = False
        self.report.begun_steps += 1
        self.membership.activity.set_stepping(True)
        yield from self.network.enter(self, "step")

    def _exchange(self, links: list[Link]) -> Script[None]:
        round = self.state.step
        for link in links:
            link.send_data(round)
        for link in links:
            self.membership.begin_wait(link.neighbor, (round, 0), TIMEOUT_S)
            while not (link.unread or link.is_broken):
                yield None
            self.membership.end_wait(bool(link.unread))
            if link.unread:
                self.network.see_exchange(self, link.unread.popleft())

    def _train_streams(self) -> Script[None]:
        membership, network, mixer = self.membership, self.network, self.network.mixer
        assert mixer is not None
        count = None
        while True:
            if membership.is_left_out:
                yield from self.come_back()
                count = None
            state, streamer = self.state, self.streamer
            assert streamer is not None
            first = state.loop * LOOP_STEPS
            if count is None:
                store = self.host.store.select(f"steps/{state.loop}")
                count = JobStep(store, self.node, membership.list_living, self.quorum.is_reached, state.step - first)
            self.admit(state.loop, None)
            network.settle(streamer, mixer.start(streamer.state, streamer.x, streamer.peer, streamer.peer.round))
            count.update()
            state.step = min(first + count.steps, first + LOOP_STEPS)
            if count.steps >= LOOP_STEPS:
                break
            yield from self._compute()
            streamer.x += 0.1 * (self.node - streamer.x)
            network.settle(streamer, mixer.apply_(streamer.state, streamer.x, None, streamer.peer, streamer.peer.round))
            streamer.peer.round += 1
            membership.activity.set_stepping(False)
            count.add_step()
        end = LoopEnd(self.host.store.select(f"ends/{state.loop}"), state.step)
        yield from self.await_decision(lambda: end.announce(Reason.SPENT))
        self.use_links(membership.stop_admitting())
        network.settle(streamer, mixer.serve(streamer.state, streamer.x, streamer.peer))
        yield from self._join_collective("end of the loop", Rank._is_quiet)
        streamer.responder = None
        mixer.resume(streamer.state, streamer.peer)

    def _join_collective(self, name: str, is_ready: Callable[["Rank"], bool]) -> Script[tuple[int, ...] | None]:
        """Wait until all nodes that links lead to are in the same collective and ready, and return those nodes.

        The result is empty if this node is left out, and None if another one has gone on without the collective.
        """
        membership = self.membership
        key = self.collective = self.state.loop, name
        self.members = ()
        while self.collective and not membership.is_left_out:
            late = [link.neighbor for link in self.list_links() if link.other.process.collective != key]  # type: ignore[attr-defined]
            wait = membership.activity.wait
            if wait is None or wait.neighbor not in late:
                membership.end_wait(is_complete=False)
                if late:
                    membership.begin_wait(late[0], EVERY_EXCHANGE, TIMEOUT_S)
            part = self._find_part()
            if any(rank.is_alive and rank.state.loop > self.state.loop for rank in part):
                self.collective = self.members = None
            elif all(rank.is_alive and rank.collective == key and is_ready(rank) for rank in part):
                for rank in part:
                    rank.collective, rank.members = None, tuple(sorted(each.node for each in part))
            else:
                yield None
        self.collective = None
        membership.end_wait(is_complete=False)
        return self.members

    def _find_part(self) -> list["Rank"]:
        part = [self]
        for rank in part:
            links = (link for link in rank.membership.edges.values() if not (link.is_broken or link.departure))
            part += [link.other.process for link in links if link.other.process not in part]  # type: ignore[misc]
        return part

    def _is_quiet(self) -> bool:
        if not (self.streamer and self.streamer.responder):
            return False
        links = [link for link in self.membership.edges.values() if not link.is_broken]
        return self.streamer.responder.wake_s == inf and not any(link.in_flight for link in links)

    def _average(self) -> Script[None]:
        self.report.position = Position(self.state.loop + 1, averages=1)
        yield from self.network.enter(self, "average")
        members = () if self.has_just_returned else (yield from self._join_collective("average", lambda _: True))
        self.companions = self.companions if members is None else members
