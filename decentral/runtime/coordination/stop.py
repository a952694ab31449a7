"""The one interface by which a node learns at which step all nodes stop, to save, to evaluate or to end a loop.

Each implementation gives a guarantee that the others lack:

    CheckpointCoordinator   one step for all nodes or an error, without the job's store
    RoundAgreement          one step for the nodes that are linked, without the store, while nodes fail
    SynchronousStop         one step for all nodes, which a node also learns if it comes later
    AsynchronousStop        no common step, but no node waits for an answer

`RoundAgreement` is in `survival/protocol/`, and the others are in this package.
"""

from abc import ABC, abstractmethod


class Stop(ABC):
    """One node's part in stopping all nodes at the request of any. The thread that trains calls both methods.

    Steps are rounds, or the segments of an asynchronous run. For an `AsynchronousStop` they are the node's own steps.
    """

    @abstractmethod
    def request(self, step: int) -> None:
        """Ask all nodes to stop soon. `step` is the first that this node has not begun. Asking again does no harm."""

    @abstractmethod
    def is_due(self, step: int) -> bool:
        """Return whether this node stops before a step; if not, the step counts as begun.

        Each node calls this before each of its steps. After a request, the call may wait until the nodes have agreed.
        """
