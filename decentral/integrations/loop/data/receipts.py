"""Which batches the passes of a surviving all-reduce have had, so that a failure neither loses nor repeats one.

A node that fails cannot know whether its last gradient has counted, but the others do. So each pass carries a *receipt*
of each member, with the numbers of its batches, and those who finish the pass answer for them.
"""

from collections.abc import Mapping, Sequence
from itertools import chain

from decentral.runtime.coordination.data_position import DataPosition, Spans, join_spans

_SPANS = 3  # that a receipt has room for; of further ones only the node's own record tells
RECEIPT_SIZE = 1 + 2 * _SPANS


class Receipts:
    """One rank's batches in hand, and what the other members' receipts have told it in this epoch."""

    def __init__(self) -> None:
        self.position: DataPosition | None = None  # None unless the nodes divide common data
        self._in_hand: list[int] = []
        self._told: Spans = ()
        self._members: set[int] = set()

    def forget(self) -> None:
        """Forget all batches, since the node has moved to another position."""
        self._in_hand = []
        self._told = ()

    def hold(self, number: int) -> None:
        """Note that the next pass has this batch."""
        self._in_hand.append(number)

    def write(self) -> list[int]:
        """Return this node's receipt for the pass under way: its epoch, and the edges of its spans."""
        epoch = 0 if self.position is None else self.position.own.epoch
        edges = chain(*join_spans((number, number + 1) for number in self._in_hand))
        return [epoch, *edges, *[0] * RECEIPT_SIZE][:RECEIPT_SIZE]

    def see_pass(self, receipts: Mapping[int, Sequence[float]]) -> None:
        """Count the batches of a finished pass as used, given the receipts by member."""
        if self.position is None:
            return
        epoch = self.position.own.epoch
        edges = [int(edge) for told_epoch, *told in receipts.values() if told_epoch == epoch for edge in told]
        self._told = join_spans(self._told, zip(edges[::2], edges[1::2], strict=True))
        self._use_in_hand()
        if self._members - receipts.keys():  # the record of a node that has failed may lack its last batches
            self.settle()
            self.position.publish()
        self._members = {*receipts}

    def see_loss(self) -> None:
        """Leave the batches in hand open: the node was left out of their pass."""
        self._in_hand = []

    def settle(self) -> None:
        """Write into the node's record all that it knows."""
        if self.position is not None:
            self._use_in_hand()
            self.position.vouch_for(self._told)

    def _use_in_hand(self) -> None:
        assert self.position is not None
        while self._in_hand:
            self.position.use(self._in_hand.pop())
