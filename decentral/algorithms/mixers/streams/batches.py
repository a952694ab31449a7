"""Posts and collects the messages of a batch of scheduled exchanges; `flights` has the arithmetic of each.

A batch has at most one fragment for each owner. So its offers, and then its means, are one message over each link in
each direction, as in an all-to-all. NCCL performs a node's transfers one after the other, and would otherwise keep the
line of only one owner busy at a time.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from torch import Tensor

from decentral.algorithms.mixers.streams.flights import NO_MESSAGES, Averaging, ScheduledState
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.algorithms.mixers.streams.timetable import Batch, Stage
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

    async def run(self, stage: Stage, batch: Batch) -> None:
        """Perform a stage of a batch. A node that was left out when the batch began has no part in it."""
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
            await self._post(batch, offers)
            return
        ticket = self.state.flights[batch[0].number].ticket
        assert ticket is not None
        received = await self.collect(ticket)
        if stage is Stage.REPLY:
            await self._post(batch, [average.reply(received) for average in averages])
            return
        for average in averages:
            repair = average.finish(received, self.x)
            if self.repairs_references:
                for payload in (await repair).values():
                    average.replace_reference(payload)

    async def _post(self, batch: Batch, of_exchanges: list[ExchangeMessages]) -> None:
        payloads = {j: payload for messages in of_exchanges for j, payload in messages.to.items()}
        sources = tuple(j for messages in of_exchanges for j in messages.sources)
        ticket = await Post(ExchangeMessages(payloads, sources, of_exchanges[0].like))
        self.state.flights[batch[0].number].ticket = ticket
