"""The methods of the battery, each with its settings, its oracle and its bytes, and runs of them."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, get_args

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.algorithms.gossip.quasi_global_adam import Variant
from decentral.algorithms.gossip.relay_sgd import Form
from decentral.algorithms.tracking.d2 import D2
from decentral.compression import Space, build_compressor
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Layout
from decentral.runtime.drivers.dry_run import DryRun
from decentral.runtime.launch.world import World
from decentral.topology.groups import expand_groups
from decentral.topology.topology import Topology
from tests.algorithms.contract import (
    oracle,
    oracle_asynchronous,
    oracle_central,
    oracle_compressed,
    oracle_correction,
    oracle_low_communication,
    oracle_sums,
    oracle_variance,
)
from tests.algorithms.contract.oracle_central import coded
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, Quadratics, dense, graph, pushing, spanning
from tests.algorithms.contract.runs import Run, peer_at, play, sgd, simulate
from tests.algorithms.contract.stepped_rank import build_rank
from tests.topology.topologies import named

Bytes = Callable[[int, int, int, int], int]
"""bytes(rounds, degree, nodes, bytes of the flat vector): what a node sends in all."""


def gossip_bytes(rounds: int, degree: int, nodes: int, size: int, every: int = 1, vectors: int = 1) -> int:
    """A message to each neighbor in each mixing round: a header of 64 bytes, and each vector in whole 8 bytes."""
    return rounds // every * degree * (64 + vectors * ((size + 7) // 8 * 8))


def slowmo_bytes(rounds: int, degree: int, nodes: int, size: int, every: int, gossip: bool) -> int:
    """Gossip in every round, and an all-reduce in every tau-th."""
    gossiped = gossip_bytes(rounds, degree, nodes, size) if gossip else 0
    return gossiped + ring_all_reduce_bytes(rounds // every, degree, nodes, size)


def ring_all_reduce_bytes(rounds: int, degree: int, nodes: int, size: int) -> int:
    return rounds * round(2 * (nodes - 1) / nodes * size)


@dataclass(frozen=True, kw_only=True)
class Case:
    """One way to set an algorithm up, and what it must do.

    Attributes:
        equations: its oracle.
        bytes_sent: its formula.
        settings: of the algorithm.
        tolerance: between transports; None for bitwise, where no engine owns the order of a sum.
        centralized: whether all nodes hold the same model, and have no graph.
        size: nodes of each group, where the graph is one of groups.
        optimizers: names of OPTIMIZERS that it is run with.
        alone: whether one node alone is torch's own optimizer.
        mean: whether a round moves the mean of all by -lr times the mean gradient.
        by_node: whether what a node draws depends on its number.
        brief: whether one of several combinations is enough.
        suited: returns the topology that the method uses in place of a given one.
        layout: of the flat vector where that matters.
        shapes: how many kinds of rounds there are, by the shapes of what is sent.
    """

    equations: oracle.Equations
    bytes_sent: Bytes
    settings: Mapping[str, Any] = field(default_factory=dict)
    tolerance: float | None = None
    centralized: bool = False
    size: int = 1
    optimizers: Sequence[str] = ("plain", "momentum", "nesterov", "adamw")
    alone: bool = True
    mean: bool = True
    by_node: bool = False
    brief: bool = False
    suited: Callable[[Topology], tuple[Topology, str]] = lambda graph: (graph, "")
    layout: Layout = LAYOUTS["one block"]
    shapes: int = 1

    def on(self, graph: Topology) -> Topology:
        """The graph of the nodes, from the experiment's graph."""
        linked = 1 if self.settings.get("between") == "leaders" else self.size
        return expand_groups(graph, self.size, linked) if self.size > 1 else self.suited(graph)[0]

    def matrix(self, graph: Topology) -> oracle.Matrix:
        """W of the equations."""
        return dense(self.suited(graph)[0])

    def among(self, optimizers: Sequence[str]) -> list[str]:
        """Those of some optimizers that it is run with, or the one that stands for all."""
        return [name for name in optimizers if name in self.optimizers] or [self.optimizers[0]]


def push(delay: int) -> Case:
    def bytes_sent(rounds: int, degree: int, nodes: int, vector: int) -> int:
        return gossip_bytes(rounds - delay, degree, nodes, vector) + (rounds - delay) * degree * 8

    equations, settings = oracle_sums.push(delay), {"delay": delay}
    return Case(settings=settings, equations=equations, bytes_sent=bytes_sent, suited=pushing, **SUMMED)


def relay(form: str) -> Case:
    def bytes_sent(rounds: int, degree: int, nodes: int, vector: int) -> int:
        return gossip_bytes(rounds, degree, nodes, vector) + rounds * degree * 8

    is_alone_exact = form != "updates"  # x + (x' - x) is not x' to the bit
    return Case(
        settings={"form": form},
        equations=oracle_sums.relay(form),
        bytes_sent=bytes_sent,
        suited=spanning,
        **(SUMMED | {"alone": is_alone_exact}),
    )


def hierarchical(order: str, between: str, size: int, every: int = 1) -> Case:
    def bytes_sent(rounds: int, degree: int, nodes: int, vector: int) -> int:
        numbers = DIMENSION if between != "slices" else -(-DIMENSION // size)
        inside = round(2 * (size - 1) / size * vector)
        spread = inside * (rounds // every) if between != "ranks" else 0
        return gossip_bytes(rounds, degree, nodes, vector // DIMENSION * numbers, every) + rounds * inside + spread

    equations = oracle.hierarchical(getattr(oracle, order.replace("-", "_")), size)
    settings = {"order": order, "between": between, "group": size, "every": every}
    return Case(
        settings=settings,
        equations=partial(equations, every=every),
        bytes_sent=bytes_sent,
        tolerance=None if size == 2 else 1e-6,  # the sum of two is the same in either order
        size=size,
    )


def dsgd(order: str, every: int) -> Case:
    equations = getattr(oracle, order.replace("-", "_"))
    return Case(
        settings={"order": order, "every": every},
        equations=partial(equations, every=every),
        bytes_sent=partial(gossip_bytes, every=every),
    )


def delayed(delay: int, of: str) -> Case:
    """Late models keep no mean, and late gradients are no plain SGD."""
    return Case(
        settings={"delay": delay, "of": of},
        equations=oracle_asynchronous.delayed(delay, of),
        bytes_sent=gossip_bytes,
        **(CORRECTED | {"alone": of == "models", "mean": False}),
    )


def tracking(order: str) -> Case:
    exchanges = 2 if order == "adapt-then-combine" else 1

    def bytes_sent(rounds: int, degree: int, nodes: int, vector: int) -> int:
        return gossip_bytes(exchanges * rounds, degree, nodes, vector, vectors=3 - exchanges)

    equations = oracle_correction.tracking(order)
    return Case(settings={"order": order}, equations=equations, bytes_sent=bytes_sent, **CORRECTED)


def owning(equations: Callable[..., oracle.Equations], vectors: int = 1, **settings: Any) -> Case:
    """A method that takes the local step itself; `equations` takes its settings in their order."""
    return Case(
        settings=settings,
        equations=equations(*settings.values()),
        bytes_sent=partial(gossip_bytes, vectors=vectors),
        optimizers=("decaying",),
        alone=False,
        mean=False,
        brief=True,
    )


def slowmo(gossip: bool, average: str) -> Case:
    exact = average == "exact"
    return Case(
        settings={"every": 3, "slow_momentum": 0.4, "slow_lr": 0.9, "gossip": gossip, "average": average},
        equations=oracle_correction.slowmo(3, 0.4, 0.9, gossip, exact),
        bytes_sent=partial(slowmo_bytes, every=3, gossip=gossip) if exact else gossip_bytes,
        tolerance=1e-5 if exact else None,  # differences of models, divided by the learning rate
        optimizers=("momentum", "adamw"),
        alone=False,
        mean=False,
        brief=True,
    )


def compressed_bytes(
    rounds: int, degree: int, nodes: int, size: int, compression: Any, every: int = 1, messages: int = 1
) -> int:
    """As many bytes to each neighbor as the compressor states, for each of the vectors that a mixing round sends."""
    dtype = torch.float64 if size == 8 * DIMENSION else torch.float32
    stated = build_compressor(compression, Space(DIMENSION, dtype)).message_bytes
    return gossip_bytes(rounds, degree, nodes, stated, every, messages)


def choco(order: str, gamma: float, compression: Any, C: oracle_compressed.Compression, every: int = 1) -> Case:
    return Case(
        settings={"order": order, "compression": compression, "consensus_step": gamma, "every": every},
        equations=partial(oracle_compressed.choco(order, gamma, C), every=every),
        bytes_sent=partial(compressed_bytes, compression=compression, every=every),
        **CORRECTED,
    )


def compressed(equations: oracle.Equations, messages: int = 1, by_node: bool = False, **settings: Any) -> Case:
    """A method that sends one or two compressed vectors in a round."""
    bytes_sent = partial(compressed_bytes, compression=settings["compression"], messages=messages)
    return Case(settings=settings, equations=equations, bytes_sent=bytes_sent, by_node=by_node, **CORRECTED)


def power_gossip(rank: int, iterations: int, diffusion: float) -> Case:
    """Of the layout's matrices (3, 2) and (1, 5), P or Q in turn; of its two other numbers, all in each round."""

    def bytes_sent(rounds: int, degree: int, nodes: int, size: int) -> int:
        ranks, width = (min(rank, 2), 1), size // DIMENSION
        factors = [ranks[0] * 3 + ranks[1] * 1, ranks[0] * 2 + ranks[1] * 5]
        turns = [factors[turn % 2] for turn in range(rounds * iterations)]
        sent = sum(gossip_bytes(1, degree, nodes, numbers * width) for numbers in turns)
        return sent + rounds * degree * ((2 * width + 7) // 8 * 8)

    return Case(
        settings={"rank": rank, "iterations": iterations, "diffusion": diffusion},
        equations=oracle_compressed.power_gossip(rank, iterations, diffusion, LAYOUTS["many blocks"]),
        bytes_sent=bytes_sent,
        layout=LAYOUTS["many blocks"],
        shapes=1 + iterations % 2,
        **CORRECTED,
    )


def power_gossip_program(rank: int, iterations: int, diffusion: float) -> Case:
    """In the order of the authors' program, which does not gossip in the first round."""
    case = power_gossip(rank, iterations, diffusion)

    def bytes_sent(rounds: int, degree: int, nodes: int, size: int) -> int:
        # The turns of round k are those of the other order one iteration later.
        ranks, width = (min(rank, 2), 1), size // DIMENSION
        factors = [ranks[0] * 3 + ranks[1] * 1, ranks[0] * 2 + ranks[1] * 5]
        turns = [factors[(turn + 1) % 2] for turn in range(iterations, rounds * iterations)]
        sent = sum(gossip_bytes(1, degree, nodes, numbers * width) for numbers in turns)
        return sent + (rounds - 1) * degree * ((2 * width + 7) // 8 * 8)

    return replace(
        case,
        settings={**case.settings, "order": "adapt-while-communicate"},
        equations=oracle_compressed.power_gossip_program(rank, iterations, diffusion, LAYOUTS["many blocks"]),
        bytes_sent=bytes_sent,
        shapes=case.shapes + 1,
    )


def outer(
    equations: Callable[..., oracle.Equations], bytes_sent: Bytes, tolerance: float | None = None, **of: Any
) -> Case:
    """A method that takes an outer step in every third round; `equations` takes its settings in their order."""
    settings = {"every": 3, **of}
    return Case(
        settings=settings,
        equations=equations(*settings.values()),
        bytes_sent=partial(bytes_sent, every=3),
        tolerance=tolerance,
        alone=False,
        mean=False,
        **CORRECTED,
    )


def averaging_bytes(rounds: int, degree: int, nodes: int, size: int, every: int) -> int:
    """An all-reduce in every tau-th round."""
    return ring_all_reduce_bytes(rounds // every, degree, nodes, size)


def sparta(order: str, fraction: float) -> Case:
    def bytes_sent(rounds: int, degree: int, nodes: int, size: int) -> int:
        return gossip_bytes(rounds, degree, nodes, max(1, int(fraction * DIMENSION)) * size // DIMENSION)

    equations = oracle_low_communication.sparta(fraction, order)
    settings = {"fraction": fraction, "order": order}
    return Case(settings=settings, equations=equations, bytes_sent=bytes_sent, **CORRECTED)


def sparseloco(compression: Any, C: oracle_compressed.Compression, gamma: float, by_senders: bool = False) -> Case:
    """Two messages of the compressor's size in one."""

    def bytes_sent(rounds: int, degree: int, nodes: int, size: int) -> int:
        dtype = torch.float64 if size == 8 * DIMENSION else torch.float32
        packed = build_compressor(compression, Space(DIMENSION, dtype)).message_bytes
        return gossip_bytes(rounds, degree, nodes, packed, every=3, vectors=2)

    settings = {"every": 3, "outer_lr": 0.7, "decay": 0.9, "consensus_step": gamma, "by_senders": by_senders}
    return Case(
        settings={**settings, "compression": compression},
        equations=oracle_low_communication.sparseloco(3, 0.7, 0.9, gamma, C, by_senders),
        bytes_sent=bytes_sent,
        alone=False,
        mean=False,
        **CORRECTED,
    )


def epidemic(recipients: int, balanced: bool) -> Case:
    """On draws of its own for as many nodes as the graph has."""

    @cache
    def drawn(nodes: int) -> Topology:
        return named("epidemic", nodes, recipients=min(recipients, nodes - 1), balanced=balanced)

    def bytes_sent(rounds: int, degree: int, nodes: int, size: int) -> int:
        return gossip_bytes(rounds, min(recipients, degree), nodes, size)

    return Case(
        equations=oracle_low_communication.epidemic(drawn),
        bytes_sent=bytes_sent,
        suited=lambda graph: (drawn(graph.nodes), ""),
        **(CORRECTED | {"mean": balanced}),
    )


TOP_3 = {"name": "top-k", "k": 3}
HALF = {"name": "random-k", "fraction": 0.5, "unbiased": True}


def powersgd_bytes(rounds: int, degree: int, nodes: int, size: int) -> int:
    """Of the layout's matrix (3, 2), P with its seven other numbers, and then Q."""
    return sum(ring_all_reduce_bytes(rounds, degree, nodes, numbers * size // DIMENSION) for numbers in (3 + 7, 2))


def central(
    equations: oracle.Equations,
    compression: Any,
    through: str = "gather",
    optimizer: str | None = None,
    **settings: Any,
) -> Case:
    """A centralized method with compressed messages, one of each compression that is set."""
    sent = [compression, *(value for key, value in settings.items() if key.endswith("compression"))]
    reduced = through == "all-reduce"

    def bytes_sent(rounds: int, degree: int, nodes: int, vector: int) -> int:
        space = Space(DIMENSION, torch.float32 if vector == 4 * DIMENSION else torch.float64)
        sizes = [build_compressor(each, space).message_bytes for each in sent]
        if reduced:  # all but the 8 bytes that say of which round they are
            return sum(ring_all_reduce_bytes(rounds, degree, nodes, size - 8) for size in sizes)
        return gossip_bytes(rounds, nodes - 1, nodes, sum((size + 7) // 8 * 8 for size in sizes))

    return Case(
        settings={"compression": compression, "through": through, **settings},
        equations=equations,
        bytes_sent=bytes_sent,
        tolerance=1e-6 if reduced else None,
        centralized=True,
        optimizers=(optimizer,) if optimizer else CORRECTED["optimizers"],
        alone=False,
        mean=False,
        brief=True,
    )


CORRECTED: dict[str, Any] = {"optimizers": ("momentum", "adamw"), "brief": True}
TOP = {"name": "top-k", "k": 3}
SHARED = {"name": "random-k", "k": 4}
SAMPLED = {"name": "random-k", "k": 4, "shared": False, "unbiased": True}
SKETCH = {"name": "sketch", "fraction": 0.5, "unbiased": True}
QUANTIZED = {"name": "qsgd", "bits": 4, "block": 8}
SUMMED: dict[str, Any] = {"mean": False, **CORRECTED}

CASES: dict[str, dict[str, Case]] = {
    "dsgd": {
        "atc": dsgd("adapt-then-combine", every=1),
        "atc every 3": dsgd("adapt-then-combine", every=3),
        "cta": dsgd("combine-then-adapt", every=1),
        "cta every 3": dsgd("combine-then-adapt", every=3),
        "awc": dsgd("adapt-while-communicate", every=1),
        "awc every 3": dsgd("adapt-while-communicate", every=3),
    },
    "local-descent": {"": replace(dsgd("adapt-then-combine", every=3), settings={"every": 3}, **CORRECTED)},
    "delayed-dsgd": {"models": delayed(2, "models"), "gradients": delayed(3, "gradients")},
    "hierarchical": {
        "leaders": hierarchical("adapt-then-combine", "leaders", size=2),
        "leaders of 3 cta every 3": hierarchical("combine-then-adapt", "leaders", size=3, every=3),
        "leaders awc": hierarchical("adapt-while-communicate", "leaders", size=2),
        "ranks": hierarchical("adapt-then-combine", "ranks", size=2),
        "ranks awc every 3": hierarchical("adapt-while-communicate", "ranks", size=2, every=3),
        "slices": hierarchical("adapt-then-combine", "slices", size=2),
        "slices of 3 cta": hierarchical("combine-then-adapt", "slices", size=3),
        "slices of 5 awc every 3": hierarchical("adapt-while-communicate", "slices", size=5, every=3),
    },
    "choco": {
        "atc": choco("adapt-then-combine", 0.7, "none", oracle_compressed.everything),
        "atc top-k": choco("adapt-then-combine", 0.2, TOP_3, oracle_compressed.largest(3)),
        "awc top-k": choco("adapt-while-communicate", 0.2, TOP_3, oracle_compressed.largest(3)),
        "atc top-k every 3": choco("adapt-then-combine", 0.2, TOP_3, oracle_compressed.largest(3), every=3),
    },
    "lead": {
        "random half": replace(
            compressed(
                oracle_compressed.lead(oracle_compressed.referenced(HALF), 0.6, 0.3),
                compression=HALF,
                consensus_step=0.6,
                copy_step=0.3,
            ),
            optimizers=("decaying",),
            alone=False,
        ),
    },
    "beer": {
        "int8": compressed(
            oracle_compressed.motef(oracle_compressed.referenced("int8"), 0.4, 1.0),
            messages=2,
            by_node=True,
            compression="int8",
            consensus_step=0.4,
        ),
    },
    "motef": {
        "top-k": replace(
            compressed(
                oracle_compressed.motef(oracle_compressed.referenced(TOP_3), 0.2, 0.3),
                messages=2,
                compression=TOP_3,
                consensus_step=0.2,
                momentum_step=0.3,
            ),
            alone=False,
            mean=False,
        ),
    },
    "deepsqueeze": {
        "top-k": compressed(
            oracle_compressed.deepsqueeze(oracle_compressed.referenced(TOP_3), 0.2),
            compression=TOP_3,
            consensus_step=0.2,
        ),
    },
    "dcd": {
        "bf16": replace(
            compressed(oracle_compressed.dcd(oracle_compressed.referenced("bf16")), compression="bf16"),
            alone=False,
            mean=False,
        ),
    },
    "ecd": {
        "int8": replace(
            compressed(oracle_compressed.ecd(oracle_compressed.referenced("int8")), by_node=True, compression="int8"),
            alone=False,
            mean=False,
        ),
    },
    "power-gossip": {
        "": power_gossip(rank=1, iterations=1, diffusion=1.0),
        "twice, of rank 2": power_gossip(rank=2, iterations=2, diffusion=1.2),
        "awc": power_gossip_program(rank=1, iterations=1, diffusion=1.3),
        "awc twice, of rank 2": power_gossip_program(rank=2, iterations=2, diffusion=1.2),
    },
    "gradient-tracking": {
        "mixed": tracking("mixed"),
        "atc": tracking("adapt-then-combine"),
        "awc": tracking("adapt-while-communicate"),
    },
    "gt-hsgd": {
        "": replace(
            tracking("adapt-then-combine"),
            settings={"beta": 0.3},
            equations=oracle_variance.gt_hsgd(0.3),
            alone=False,
            mean=False,
        ),
    },
    "lead-lsvrg": {
        "": replace(
            compressed(
                oracle_variance.lead_lsvrg(oracle_compressed.referenced(HALF), 0.2, 0.25, 0.3),
                compression=HALF,
                consensus_step=0.2,
                copy_step=0.25,
                refresh=0.3,
            ),
            optimizers=("decaying",),
            alone=False,
            mean=False,
        ),
    },
    "d2": {
        "": Case(
            equations=oracle_correction.d2,
            bytes_sent=gossip_bytes,
            suited=D2(local=sgd(1.0)).adapt_topology,
            **CORRECTED,
        ),
    },
    "exact-diffusion": {
        "": Case(equations=oracle_correction.exact_diffusion, bytes_sent=gossip_bytes, **CORRECTED),
    },
    "qg-dsgdm": {
        form: owning(oracle_correction.quasi_global_momentum, momentum=0.9, mu=0.8, nesterov=form == "nesterov")
        for form in ("nesterov", "heavy ball")
    },
    "qg-dadam": {
        variant: owning(oracle_correction.quasi_global_adam, beta1=0.9, beta2=0.99, epsilon=1e-3, variant=variant)
        for variant in get_args(Variant)
    },
    "decentlam": {"": owning(oracle_correction.decentlam, momentum=0.8)},
    "slowmo": {
        "gossip": slowmo(gossip=True, average="exact"),
        "local": slowmo(gossip=False, average="exact"),
        "without average": slowmo(gossip=True, average="none"),
    },
    "momentum-tracking": {"": owning(oracle_correction.momentum_tracking, vectors=2, momentum=0.8)},
    "gut": {"": owning(oracle_correction.global_update_tracking, mu=0.7)},
    "qg-gutm": {
        "": owning(oracle_correction.quasi_global_update_tracking, momentum=0.8, mu=0.15),
        "without momentum": owning(oracle_correction.quasi_global_update_tracking, momentum=0.0, mu=0.7),
    },
    "sgp": {
        "": push(0),
        "awc": replace(
            push(0), settings={"order": "adapt-while-communicate"}, equations=oracle_sums.push_while_communicating
        ),
        "overlapped": push(1),
        "three rounds late": push(3),
    },
    "relay-sgd": {form: relay(form) for form in get_args(Form)},
    "gasloc": {
        of: outer(
            lambda H, lr, gamma, of: oracle_low_communication.gasloc(H, lr, gamma, of == "mixed"),
            gossip_bytes,
            outer_lr=0.8,
            outer_momentum=0.6,
            momentum_of=of,
        )
        for of in ("own", "mixed")
    },
    "noloco": {
        "": outer(oracle_low_communication.noloco, gossip_bytes, outer_lr=0.7, outer_momentum=0.5, pull=0.6),
    },
    "sparta": {
        "atc": sparta("adapt-then-combine", 0.3),
        "awc": sparta("adapt-while-communicate", 0.3),
        "awc, one number": sparta("adapt-while-communicate", 0.005),
    },
    "sparseloco": {
        "": sparseloco("none", oracle_compressed.everything, gamma=1.0),
        "top-k": sparseloco(TOP_3, oracle_compressed.largest(3), gamma=0.2),
        "by senders": sparseloco(TOP_3, oracle_compressed.largest(3), gamma=0.2, by_senders=True),
    },
    "epidemic": {"local": epidemic(2, balanced=False), "oracle": epidemic(2, balanced=True)},
    "diloco": {
        "": outer(oracle_low_communication.diloco, averaging_bytes, 1e-6, outer_lr=0.7, outer_momentum=0.6),
    },
    "fedavg": {"": outer(oracle_low_communication.fedavg, averaging_bytes, 1e-6)},
    "allreduce": {
        "": Case(equations=oracle.allreduce, bytes_sent=ring_all_reduce_bytes, tolerance=1e-6, centralized=True),
    },
    "powersgd": {
        "": Case(
            equations=oracle_central.powersgd(LAYOUTS["many blocks"], ["layer.weight"]),
            bytes_sent=powersgd_bytes,
            tolerance=1e-5,
            centralized=True,
            layout=LAYOUTS["many blocks"],
            alone=False,
            mean=False,
            **CORRECTED,
        ),
    },
    "ef14": {
        "": central(oracle_central.ef14(coded(TOP)), TOP),
        "low-rank": central(oracle_central.ef14(coded("low-rank")), "low-rank"),
        "random-k by all-reduce": central(oracle_central.ef14(coded(SHARED)), SHARED, through="all-reduce"),
    },
    "ef21": {"": central(oracle_central.ef21_sgdm(coded(TOP)), TOP)},
    "ef21-sgdm": {
        "": central(oracle_central.ef21_sgdm(coded(TOP), 0.7), TOP, momentum=0.7),
        "double": central(oracle_central.ef21_sgdm(coded(TOP), 0.7, double=True), TOP, momentum=0.7, double=True),
    },
    "econtrol": {
        label: central(
            oracle_central.econtrol(coded(TOP), 0.2, peak), TOP, optimizer="decaying", control=0.2, by_peak_rate=peak
        )
        for label, peak in {"": True, "by the round's rate": False}.items()
    },
    "dqsgd": {
        "": central(oracle_central.diana(coded(QUANTIZED), 0.0), QUANTIZED),
        "sketch by all-reduce": central(oracle_central.diana(coded(SKETCH), 0.0), SKETCH, through="all-reduce"),
    },
    "diana": {"": central(oracle_central.diana(coded(QUANTIZED), 0.3), QUANTIZED, shift_rate=0.3)},
    "ec-sgd-diana": {
        "": central(
            oracle_central.ec_sgd_diana(coded(TOP), coded(SAMPLED, "shift"), 0.25),
            TOP,
            shift_compression=SAMPLED,
            shift_rate=0.25,
        ),
    },
}

ALL = [pytest.param(name, case, id=f"{name} {label}") for name, cases in CASES.items() for label, case in cases.items()]

DECAYING_MOMENTUM = {"momentum": 0.9, "weight_decay": 0.1}
OPTIMIZERS = {
    "plain": sgd(0.05),
    "momentum": sgd(0.02, **DECAYING_MOMENTUM),
    "nesterov": sgd(0.02, nesterov=True, **DECAYING_MOMENTUM),
    "decaying": sgd(0.02, weight_decay=0.1),
    "adamw": TorchOptimizerFactory(torch.optim.AdamW, {"lr": 0.05, "weight_decay": 0.1}),
}
LAST_LAYOUT = dict([list(LAYOUTS.items())[-1]])
ROUNDS = 7


def built(name: str, case: Case, local: TorchOptimizerFactory | None = None) -> Algorithm:
    """With the case's own optimizer unless given."""
    return ALGORITHMS[name](local=local or OPTIMIZERS[case.among(["momentum"])[0]], **case.settings)


def common_start(problem: Quadratics) -> oracle.Matrix:
    """All rows equal, as a run begins."""
    return np.repeat(problem.starts()[:1], problem.nodes, axis=0)


def dry(
    algorithm: Algorithm,
    topology: Topology,
    node: int,
    rounds: int,
    dtype: torch.dtype,
    layout: Layout = LAYOUTS["one block"],
) -> DryRun:
    """A dry run of some rounds of a node."""
    made = DryRun(topology.nodes)
    peer = peer_at(topology, node, layout)
    state = algorithm.init(torch.empty(DIMENSION, dtype=dtype, device="meta"), peer)
    for peer.round in range(rounds):
        made.advance(algorithm.step(state, peer))
    return made


def few(case: Case) -> Topology:
    """Four nodes on a path, or as many as two groups have."""
    return case.on(graph("path-4" if case.size == 1 else "path-2"))


def simulate_few(case: Case, algorithm: Algorithm, dtype: torch.dtype, layout: Layout) -> Run:
    """Some rounds of a few nodes, in lockstep."""
    topology = few(case)
    problem = Quadratics.draw(topology.nodes, noisy_rounds=ROUNDS)
    starts = torch.from_numpy(common_start(problem)).to(dtype)
    return simulate(algorithm, topology, problem.answers(dtype), starts, ROUNDS, layout=layout)


def run_one(world: World, case: Case, algorithm: Algorithm, dtype: torch.dtype, layout: Layout, epoch: int = 1) -> Run:
    """The same rounds of the node of one rank, over its links."""
    topology = few(case)
    problem = Quadratics.draw(topology.nodes, noisy_rounds=ROUNDS)
    starts = torch.from_numpy(common_start(problem)).to(dtype)
    largest = dry(algorithm, topology, world.rank, ROUNDS, dtype).max_frame_bytes
    driver = build_rank(world, topology, problem.gradient(world.rank, dtype), run=7, epoch=epoch, largest=largest)
    try:
        return play(algorithm, driver, topology, starts, ROUNDS, layout)
    finally:
        driver.close()
