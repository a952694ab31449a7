"""A process that runs the mixer `Streams` alone, so that a schedule may move the model as it likes."""

import json
from collections.abc import Coroutine
from contextlib import closing, suppress
from math import inf
from typing import Any

import networkx as nx
from torch import Tensor

from decentral.algorithms.mixers.streams.free_running import Streams
from decentral.config import Transport
from decentral.interface.peer import Peer
from decentral.runtime.handover import Handover
from decentral.runtime.state_serialization import pack, unpack
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.network import Network
from tests.fault_schedules.simulation.process import Process


class PatientNetwork(Network):
    """Links between all nodes, which may be very slow and break only with a process. Nobody sends a heartbeat."""

    def __init__(self, seed: int, nodes: int) -> None:
        transport = Transport(survive=True).model_copy(update={"patience_s": inf, "connect_timeout_s": inf})
        super().__init__(seed, nx.complete_graph(nodes), transport, 0.0)


class Streamer(Process):
    """One life of a node.

    Attributes:
        paused_until_s: until when its step under way does not end.
    """

    def __init__(self, host: Host, mixer: Streams, x: Tensor) -> None:
        super().__init__(host)
        self.mixer = mixer
        self.x = x
        self.peer = Peer(self.number, len(self.network.graph), None, survives=True, lost=self.membership.lost)
        self.state = mixer.init(x, self.peer)
        self.paused_until_s = 0.0

    def _perform(self, call: Coroutine[Any, Any, Any]) -> None:
        """Run a function of the mixer, which awaits `Respond` once at most."""
        with closing(call), suppress(StopIteration):
            self.responses.respond(call.send(None))

    def begin_step(self, segment: int) -> None:
        self.readmission.admit(segment, None, self.hand_over)
        self._perform(self.mixer.start(self.state, self.x, self.peer, self.peer.round))

    def end_step(self) -> None:
        self._perform(self.mixer.apply_(self.state, self.x, None, self.peer, self.peer.round))
        self.peer.round += 1

    def serve(self) -> None:
        self.readmission.stop_admitting()
        self._perform(self.mixer.serve(self.state, self.x, self.peer))

    def reload(self) -> None:
        """Save and load the state between two segments."""
        self.responses.stop()
        tree, tensors = pack(self.state, "state")
        copies = {name: tensor.clone() for name, tensor in tensors.items()}
        self.state = unpack(json.loads(json.dumps(tree, allow_nan=False)), copies, self.mixer.init(self.x, self.peer))
        self.mixer.resume(self.state, self.peer)

    def hand_over(self) -> Handover:
        return Handover({"round": self.peer.round}, {"x": self.x})

    def rejoin(self) -> None:
        """Join the running job, with another node's model."""
        self.learn_of_others()
        self.membership.drop_all()
        state = self.readmission.come_back().snapshot
        self.peer.round = state.document["round"]
        self.x.copy_(state.tensors["x"])
