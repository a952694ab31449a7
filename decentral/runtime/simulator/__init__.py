"""Discrete-event simulator: all nodes in one process, in virtual time, which is computed and not measured.

A gradient occupies its node for some time; sending does not. A message of S bytes occupies its direction of a link for
S over the link's rate, after those that the same node sent there before, and arrives a latency later; if messages can
be lost, each occupies the link until it is acknowledged. Nothing else takes time. Random numbers are drawn from the
run's seed, so the same experiment gives the same times on any machine.

The payloads of an exchange do not depend on time, so the times of exchanges and all-reduces are computed beside the
lockstep simulator. Messages reach a node in the order of virtual time, so time decides which one is handled first. In
an asynchronous run, whose nodes have no rounds in common, everything depends on time.

The `surviving` simulator goes on without nodes that fail, over a `network` whose links break.
"""

from decentral.runtime.simulator.asynchronous import AsynchronousSimulator
from decentral.runtime.simulator.cluster import Scenario
from decentral.runtime.simulator.durations import SimulatedLink, VirtualTime
from decentral.runtime.simulator.event_log import EventLog, RecordedRun
from decentral.runtime.simulator.exchanges import ExchangeSimulator
from decentral.runtime.simulator.messages import MessageSimulator
from decentral.runtime.simulator.outages import Intervals, Outages, Slowdowns
from decentral.runtime.simulator.surviving_rounds import SurvivingRoundSimulator

__all__ = [
    "AsynchronousSimulator",
    "EventLog",
    "ExchangeSimulator",
    "Intervals",
    "MessageSimulator",
    "Outages",
    "RecordedRun",
    "Scenario",
    "SimulatedLink",
    "Slowdowns",
    "SurvivingRoundSimulator",
    "VirtualTime",
]
