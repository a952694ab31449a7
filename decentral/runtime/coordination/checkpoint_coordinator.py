"""Coordinates checkpoints without `survive`: all nodes agree on a round, with no barrier and no message per round.

Each rank has a listener, a thread that talks to its neighbors in a spanning tree. A request (`ask`) goes up to node 0.
Then:

    1. a question goes down the tree (`where`), and each node begins no further round until step 3;
    2. the highest round that any node has begun comes up (`at`);
    3. the round after that, T, goes down (`decided`). The nodes go on, and each saves its checkpoint when it reaches T;
    4. their reports come up (`written`), and what node 0 makes of them goes down (`whole`).

Listeners answer while their node computes or waits for a neighbor, so no node waits for another node's round; it may be
held up between two rounds for the milliseconds of the exchange. Nodes may be any number of rounds apart, so this works
for every graph and every algorithm.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from enum import IntEnum
from math import inf
from threading import Condition, Thread
from time import monotonic
from typing import Any

from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.coordination.stop import Stop
from decentral.runtime.transport.groups.tree_messages import TreeMessages

ANSWER_S = 5.0
"""Seconds that the listeners may take to answer node 0's question."""
HOP_S = 0.25
"""Further seconds for each node, since the question may pass through all of them."""


class CheckpointRequest(IntEnum):
    """What the nodes are to do before a round. STOP also saves, so a higher request covers a lower one."""

    NOTHING = 0
    SAVE = 1
    STOP = 2


class CheckpointCoordinator(Stop):
    """One rank's part in agreeing on a round, and in completing a checkpoint.

    It alone gives all nodes the same round or an error without the job's store, which ends with torchrun when that
    passes on a SIGTERM. For that it needs a fixed tree of links, and every node.

    Args:
        tree: this node's links in a tree of all nodes, whose root is node 0.
        timeout_s: seconds that the nodes may take to reach the agreed round.
        complete_checkpoint: called on node 0's listener with a round and all reports, once all nodes have written
            their files; completes the checkpoint and returns a text for the others.
        on_complete: called with the round and that text on every other listener.
    """

    def __init__(
        self,
        tree: TreeMessages,
        timeout_s: float,
        complete_checkpoint: Callable[[int, Sequence[str]], str],
        on_complete: Callable[[int, str], None],
    ) -> None:
        self._tree = tree
        self._timeout_s = timeout_s
        self._complete_checkpoint = complete_checkpoint
        self._on_complete = on_complete
        self._listener = Thread(target=self._listen, name="agreement", daemon=True)
        self._changed = Condition()  # guards the next six attributes
        self._round = -1  # the last round that this node has begun
        self._complete_round = -1  # the round of the last complete checkpoint
        self._is_held = False  # whether the node must begin no round, since it has answered a question
        self._timeouts = 0  # the number of questions that node 0 has given up
        self._agreed: dict[int, CheckpointRequest] = {}  # by round
        self._failure: Exception | None = None
        # Only the listener uses the rest.
        self._wanted = CheckpointRequest.NOTHING  # by this node or one below it, since the last decision
        self._question = 0  # the number of the latest question
        self._deadline_s = inf  # at which node 0 gives that question up
        self._answers: list[int] = []  # the highest begun rounds, of this node and of each child's branch
        self._reports: defaultdict[int, list[list[str]]] = defaultdict(list)  # by round, of this node and each child

    def start(self, round: int) -> None:
        """Start listening; `round` is the first that this node will run."""
        self._round = round - 1
        self._listener.start()

    def is_due(self, step: int) -> bool:
        """Begin a round, and return whether a checkpoint was agreed for it; `get_request` tells of which kind.

        Raises:
            LostNeighborError: this node was held up, and no decision came in time.
            OSError: a checkpoint could not be written.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: not self._is_held, self._timeout_s + ANSWER_S):
                raise LostNeighborError(
                    f"node {self._tree.node} timed out waiting for node 0 to choose the round of a checkpoint"
                )
            if self._failure is not None and not isinstance(self._failure, DecentralError):
                raise self._failure
            self._round = step
            return step in self._agreed

    def get_request(self, round: int) -> CheckpointRequest:
        """Return what this node knows to be agreed for a round."""
        with self._changed:
            return self._agreed.get(round, CheckpointRequest.NOTHING)

    def request(self, step: int, request: CheckpointRequest = CheckpointRequest.SAVE) -> None:
        """Request a checkpoint of this or a later round, and wait for the answer, which `is_agreed` then tells."""
        with self._changed:
            timeouts = self._timeouts
            self._tree.tell_self(["ask", request, step])
            self._changed.wait_for(
                lambda: self.is_agreed(step, request) or self._timeouts > timeouts or self._failure,
                self._timeout_s + ANSWER_S,
            )

    def is_agreed(self, round: int, request: CheckpointRequest) -> bool:
        """Whether an agreed request covers this one, as it does after a signal, when all ranks request the same."""
        with self._changed:
            return any(agreed_round >= round and agreed >= request for agreed_round, agreed in self._agreed.items())

    def report_written(self, round: int, report: str) -> None:
        """Report that this node's files of a round are on the disk."""
        self._tree.tell_self(["written", round, [report]])

    def wait_until_complete(self, round: int) -> None:
        """Wait until the checkpoint of a round is complete.

        Raises:
            LostNeighborError: a node did not write its part in time.
            OSError: a part could not be written.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._complete_round >= round or self._failure, 3 * self._timeout_s)
            if self._complete_round >= round:
                return
        raise self._failure or LostNeighborError(
            f"node {self._tree.node} timed out after {3 * self._timeout_s:g} s waiting for the checkpoint of round "
            f"{round}"
        )

    def close(self, graceful: bool) -> None:
        """Stop listening; if `graceful`, first finish what has begun."""
        self._tree.tell_self(["end"])
        if self._listener.is_alive():
            self._listener.join(self._timeout_s if graceful else ANSWER_S)

    def _listen(self) -> None:
        while (message := self._tree.receive(self._deadline_s - monotonic())) != ["end"]:
            try:
                if message is None:  # only node 0 has a deadline: not all nodes have answered its question
                    self._handle_decision(None, CheckpointRequest.NOTHING)
                else:
                    self._handle(message)
            except Exception as error:  # noqa: BLE001  the node's own thread raises it
                self._fail(error, self._tree.node)

    def _handle(self, message: list[Any]) -> None:
        match message:
            case ["ask", request, round]:
                self._handle_request(CheckpointRequest(request), round)
            case ["where", question]:
                self._handle_question(question)
            case ["at", question, round] if question == self._question and self._is_held:
                self._add_answer(round)
            case ["decided", round, request]:
                self._handle_decision(round, CheckpointRequest(request))
            case ["written", round, reports]:
                self._add_reports(round, reports)
            case ["whole", round, text]:
                self._on_complete(round, text)
                self._mark_complete(round, text)
            case ["lost", node]:
                self._fail(LostNeighborError(f"node {self._tree.node} cannot checkpoint without node {node}"), node)

    def _handle_request(self, request: CheckpointRequest, round: int) -> None:
        """Pass a request up if it asks for more than the last one. The next decision serves all requests so far."""
        if request <= self._wanted or self.is_agreed(round, request) or self._failure:
            return
        self._wanted = request
        if not self._tree.is_root:
            self._tree.tell_parent(["ask", request, round])
        elif not self._is_held:
            self._deadline_s = monotonic() + min(ANSWER_S + HOP_S * self._tree.nodes, self._timeout_s)
            self._handle_question(self._question + 1)

    def _handle_question(self, question: int) -> None:
        """Hold this node before its next round, ask the children, and count this node's own answer."""
        self._question = question
        self._answers = []
        with self._changed:
            self._is_held = self._failure is None
        self._tree.tell_children(["where", question])
        self._add_answer(self._round)

    def _add_answer(self, round: int) -> None:
        """Record an answer. Once this node and all children have answered, pass the highest round up, or decide."""
        self._answers.append(round)
        if len(self._answers) <= len(self._tree.children) or not self._is_held:
            return
        if self._tree.is_root:
            self._handle_decision(max(self._answers) + 1, self._wanted)
        else:
            self._tree.tell_parent(["at", self._question, max(self._answers)])

    def _handle_decision(self, round: int | None, request: CheckpointRequest) -> None:
        """Pass a decision down, and let this node go on. `round` is None if node 0 has given its question up."""
        self._tree.tell_children(["decided", round, request])
        self._wanted = CheckpointRequest.NOTHING
        self._deadline_s = inf
        with self._changed:
            self._is_held = False
            if round is None:
                self._timeouts += 1
            else:
                self._agreed[round] = max(request, self._agreed.get(round, CheckpointRequest.NOTHING))
            self._changed.notify_all()

    def _add_reports(self, round: int, reports: list[str]) -> None:
        """Record reports. Once this node and all children have reported, pass them up, or complete the checkpoint."""
        self._reports[round].append(reports)
        if len(self._reports[round]) <= len(self._tree.children):
            return
        reports = [report for of_branch in self._reports.pop(round) for report in of_branch]
        if self._tree.is_root:
            self._mark_complete(round, self._complete_checkpoint(round, reports))
        else:
            self._tree.tell_parent(["written", round, reports])

    def _mark_complete(self, round: int, text: str) -> None:
        self._tree.tell_children(["whole", round, text])
        with self._changed:
            self._complete_round = max(round, self._complete_round)
            self._changed.notify_all()

    def _fail(self, error: Exception, node: int) -> None:
        """Record that no further checkpoint can be completed, because of a node, and tell the others once."""
        if self._failure is None:
            self._tree.tell_parent(["lost", node])
            self._tree.tell_children(["lost", node])
        with self._changed:
            self._failure = self._failure or error
            self._is_held = False
            self._deadline_s = inf
            self._changed.notify_all()
