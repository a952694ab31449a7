"""Posts and collects the messages of a batch of scheduled exchanges; `flights` has the arithmetic of each.

A batch has at most one fragment for each owner. So its offers, and then its means, are one message over each link in
each direction, as in an all-to-all. NCCL performs a node's groups of transfers one after the other, so a group with
one fragment would keep only its owner's uplink busy. For the same reason, the batches of a turn form one group.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from decentral.algorithms.streaming.flights import NO_MESSAGES, Averaging, ScheduledState
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.algorithms.streaming.timetable import Batch, Stage
from decentral.interface.peer import ExchangeMessages, Payload, Peer, Post, Ticket


class BatchRunner(NamedTuple):
    """Performs the stages of one turn at one node.

    Attributes:
        x: `(d,)`, the model.
        collect: waits for the messages of a ticket.
        repairs_references: whether a further exchange follows each average, for members whose reference has strayed.
    """

    state: ScheduledState
    x: Tensor
    options: StreamMixer
    peer: Peer
    collect: Callable[[Ticket], Awaitable[Mapping[int, Payload]]]
    repairs_references: bool

    async def run(self, stages: Sequence[tuple[Stage, Batch]]) -> None:
        """Perform stages in their order. What they post travels together, until a stage collects some of it."""
        posting = [index for index, (stage, batch) in enumerate(stages) if batch and stage is not Stage.FINISH]
        # In a pass that the node waits for, each wave leaves at once, and travels while the next is encoded.
        last_post = posting[-1] if posting and not self.state.steps_at_once else 0
        for index, (stage, batch) in enumerate(stages):
            await self._run_stage(stage, batch, has_more=index < last_post)

    async def _run_stage(self, stage: Stage, batch: Batch, *, has_more: bool) -> None:
        """Perform a stage of a batch. A node that was evicted when the batch began has no part in it."""
        if not batch or (stage is not Stage.OFFER and batch[0].number not in self.state.flights):
            if stage is not Stage.FINISH or self.repairs_references:
                await NO_MESSAGES
            return
        longest = batch[0].part.stop - batch[0].part.start
        averages = [Averaging(self.state, exchange, longest, self.options, self.peer) for exchange in batch]
        if stage is Stage.OFFER:
            stepped = [exchange.part for exchange in batch] if self.state.steps_at_once else []
            with self.peer.written.record(self.x, stepped):
                offers = [average.offer(self.x) for average in averages]
            await self._post(batch, offers, has_more=has_more)
            return
        ticket = self.state.flights[batch[0].number].ticket
        assert ticket is not None
        received = await self.collect(ticket)
        if stage is Stage.REPLY:
            await self._post(batch, [average.reply(received) for average in averages], has_more=has_more)
            return
        for average in averages:
            repair = average.finish(received, self.x)
            if self.repairs_references:
                for payload in (await repair).values():
                    average.replace_reference(payload)

    async def _post(self, batch: Batch, of_exchanges: list[ExchangeMessages], *, has_more: bool) -> None:
        payloads = {j: payload for messages in of_exchanges for j, payload in messages.to.items()}
        sources = tuple(j for messages in of_exchanges for j in messages.sources)
        ticket = await Post(ExchangeMessages(payloads, sources, of_exchanges[0].like), has_more)
        self.state.flights[batch[0].number].ticket = ticket
