"""Simulation in virtual time: all nodes run in one process, and durations are computed, not measured.

A gradient occupies its node for some time; sending does not. A message of S bytes occupies its direction of a link for
S divided by the link's rate, after the messages sent there before, and arrives one latency later. If messages can be
lost, each occupies the link until it is acknowledged. Nothing else takes time. Random numbers are drawn from the run's
seed, so an experiment gives the same times on any machine. `VirtualTime` in `durations.py` computes all durations.
Where the graph is the network, it leaves messages and collectives to `graph_links.py`.

There are two engines, and `experiment/preparation/simulated_driver.py` chooses between them.

The **lockstep** engine (`drivers/lockstep.py`) has no queue of events. It suffices when time cannot change what a node
receives: every exchange has fixed partners, and waits for all of them.

- `LockstepDriver` runs methods in rounds if the experiment has no `clock:`.
- `ExchangeSimulator` is that driver with a clock for each node, for exchanges and collectives. By `buckets.py` it
  hides an all-reduce of gradients behind the backward pass.

The **event** engine (`engine.py`; begin there) resumes nodes in the order of virtual time. It is needed when time
decides what a node receives. Its subclasses differ in what can happen to a node and in the order of simultaneous
events, on which results depend:

- `MessageSimulator` runs rounds in which a node handles whichever message arrives first, as token methods do.
- `AsynchronousSimulator` runs methods without rounds. Nodes that poll at the same time see the same messages.
- `SurvivingRoundSimulator` runs gossip in rounds with `transport.survive` and crashes. Only here do neighbors go on
  without a crashed node; elsewhere, messages wait until it is back. So only here do links break (`network.py`), and
  does each node have the `Membership` of a real rank (`cluster.py`).

The first two send through `deliveries.py`, on which `messages.py`, `pushes.py` and `responders.py` build.
"""

from decentral.runtime.simulator.asynchronous import AsynchronousSimulator
from decentral.runtime.simulator.durations import SimulatedLink, VirtualTime
from decentral.runtime.simulator.event_log import EventLog, RecordedRun
from decentral.runtime.simulator.exchanges import ExchangeSimulator
from decentral.runtime.simulator.messages import MessageSimulator
from decentral.runtime.simulator.outages import Intervals, Outages, Slowdowns

__all__ = [
    "AsynchronousSimulator",
    "EventLog",
    "ExchangeSimulator",
    "Intervals",
    "MessageSimulator",
    "Outages",
    "RecordedRun",
    "SimulatedLink",
    "Slowdowns",
    "VirtualTime",
]
