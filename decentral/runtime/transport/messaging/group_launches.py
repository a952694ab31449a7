"""Decides which exchanges over NCCL form one group, and launches it.

Each exchange is one group, unless its `Post` says that more follow. Both ends of a link then end the group at the same
exchange, as NCCL needs: it orders the transfers of a group by their number on each link.
"""

from time import monotonic

from decentral.interface.peer import Ticket
from decentral.runtime.transport.connect import describe_any
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.neighbors import Neighbors, Operation


class GroupLaunches:
    """Launches what a node's links have queued in their communicator; does nothing if they have none.

    Attributes:
        held: the exchanges that wait for the next launch.
    """

    def __init__(self, neighbors: Neighbors, watch: TransferWatch) -> None:
        self._neighbors = neighbors
        self._watch = watch
        self._communicator = next((group.communicator for group in neighbors.link_groups if group.communicator), None)
        self.held: set[Ticket] = set()

    def launch(self) -> None:
        """Begin the queued transfers as one group, and let the watch keep its deadline.

        Raises:
            LostNeighborError: NCCL has failed.
        """
        self.held.clear()
        communicator = self._communicator
        if communicator is None or not communicator.queued:
            return
        neighbors = self._neighbors
        partners = {exchange.neighbor for exchange in communicator.queued}
        nbytes = sum(exchange.nbytes for exchange in communicator.queued)
        operation = Operation("Post", monotonic(), nbytes)
        try:
            transfer = communicator.launch(neighbors.run.allowed_s(nbytes))
        except BrokenLinkError as error:
            raise neighbors.build_group_error(partners, str(error), operation) from error
        self._watch.add(transfer, describe_any(partners), neighbors.round, "Post", nbytes, communicator.name)
