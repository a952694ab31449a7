"""A rank whose method is only a given mixer of streams, so that a schedule may move the model as it likes."""

import json
from dataclasses import dataclass
from math import inf

import networkx as nx
from torch import Tensor

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.streaming.asynchronous import Streams
from decentral.algorithms.streaming.state import StreamsState
from decentral.config import Transport
from decentral.interface.peer import Block, Peer
from decentral.topology.graph_validation import validate_graph
from decentral.topology.topology import Topology
from tests.fault_schedules.simulation.core_rank import CoreRank
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.network import Network


class PatientNetwork(Network):
    """Links between all nodes, which may be very slow and break only with a process. Nobody sends a heartbeat."""

    def __init__(self, seed: int, nodes: int) -> None:
        endless = dict.fromkeys(["patience_s", "timeout_s", "connect_timeout_s"], inf)
        super().__init__(seed, nx.complete_graph(nodes), Transport(survive=True).model_copy(update=endless), 0.0)
        self.topology = Topology.static("all", validate_graph(nx.complete_graph(nodes), nodes, "all"), "metropolis")


@dataclass(frozen=True, kw_only=True)
class _GivenStreams(Gossip):
    streams: Streams

    def build_mixer(self) -> Streams:
        return self.streams


class Streamer(CoreRank):
    """One life of a node. Its training thread calls `join`, and then `begin_step` and `end_step` in turn.

    Attributes:
        paused_until_s: until when its step under way does not end.
    """

    network: PatientNetwork

    def __init__(self, host: Host, mixer: Streams, x: Tensor, *, returns: bool = False) -> None:
        super().__init__(host, x, (Block("weight", x.shape, 0),), 1.0, returns=returns)
        self.mixer = mixer
        self.paused_until_s = 0.0

    @property
    def state(self) -> StreamsState:
        return self.replica.state.mixer

    def join(self) -> None:
        """Connect to the others. A process that returns to a running job then has another node's model."""
        self.connect(self.network.topology)
        self.driver.health = None  # its reports would cost more CPU time than the streams, in hours of virtual time
        peer = Peer(self.number, len(self.network.graph), None, self.model.layout, survives=True)
        self.build_replica(_GivenStreams(local=self.local, streams=self.mixer), peer)
        self.replica.prepare()

    def begin_step(self) -> None:
        self.replica.begin()

    def end_step(self, change: Tensor) -> None:
        """End the step, in which the optimizer adds `change: (d,)` to the model."""
        self.set_gradient(-change)
        self.replica.step()

    def reload(self) -> None:
        """Save the method's state between two segments, and load it in place of a new one."""
        saved = self.replica.state_dict()
        self.replica.restart()
        self.replica.load_state_dict(saved | {"tree": json.loads(json.dumps(saved["tree"], allow_nan=False))})
