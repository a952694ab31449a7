"""The curves of the plot, each with all settings that were tried for it.

A curve has DDP's optimizer unless its name or its recipes say otherwise.
"""

from launch.benchmarks.line_speeds.contenders import Alone, Asynchronous, Centralized, Contender
from launch.benchmarks.line_speeds.runs import RECIPE, STEPS, Settings

AUTO = "streaming, schedule: auto"
FIXED = "streaming, best fixed schedule"
TREE_4_BITS = "tree-allreduce, 4 bits"
TREE_TUNED = "tree-allreduce, tuned"
TREE_NESTEROV = "tree-allreduce + Nesterov"
POWERSGD_TUNED = "PowerSGD, tuned"
POWERSGD_NESTEROV = "PowerSGD + Nesterov"
DDP_TUNED = "DDP, tuned"
DDP = {"name": "allreduce", "compression": "fp16"}
POWERSGD = {"name": "powersgd", "compression": "fp16"}
TREE = {"name": "tree-allreduce"}
NESTEROV = {"name": "launch.benchmarks.line_speeds.nesterov.NesterovAdamW"}
OVERLAPPED = {"order": "adapt-while-communicate"}
DSGD = {"name": "dsgd", "compression": "fp16"}
ONE_PEER = "one_peer_exponential"
CHOCO = {"name": "choco", "compression": "sign"}
SPICE = {"name": "docs.examples.gossip.spice:Spice"}
CIRCLES = {"name": "docs/examples/gossip/spice.py", "peers": 4}
TREES = [
    *(TREE | {"bits": bits} for bits in (1, 2, 4)),
    *(TREE | {"bits": bits, "every": 2} for bits in (1, 2, 4)),
]
POWERSGDS = [
    *(POWERSGD | {"rank": rank} for rank in (2, 3, 4, 6, 8, 12, 16, 24)),
    *(POWERSGD | {"rank": rank, "every": 2} for rank in (4, 6, 8)),
]
STREAMING = {"name": "streaming", "outer_momentum": "auto"}
SCHEDULES = [
    {"pass_steps": 1, "bits": 4, "warmup": 8},
    {"pass_steps": 1},
    {"pass_steps": 2, "warmup": 8},
    {"pass_steps": 4, "warmup": 8},
    {"pass_steps": 2, "delay": 2, "warmup": 8},
    {"pass_steps": 4, "delay": 2, "bits": 4, "warmup": 8},
]


def scale_rate(factor: float, momentum: float = 0.9) -> Settings:
    """Return a recipe for gossip: another rate at the same decay, and a slower beta_2 for a node's small batches."""
    return {"lr": RECIPE["lr"] * factor, "weight_decay": RECIPE["weight_decay"] / factor, "betas": [momentum, 0.99]}


CURVES: dict[str, list[Contender]] = {
    # Each hop quantizes a partial sum, so one node with the samples of all does not learn the same.
    TREE_4_BITS: [Contender(TREE | {"bits": 4})],
    TREE_TUNED: [Contender(method) for method in TREES],
    POWERSGD_TUNED: [Centralized(method) for method in POWERSGDS],
    TREE_NESTEROV: [Contender(method, recipe=NESTEROV) for method in TREES],
    POWERSGD_NESTEROV: [Centralized(method, recipe=NESTEROV) for method in POWERSGDS],
    AUTO: [Contender(STREAMING | {"schedule": "auto"}, "auto")],
    FIXED: [Contender(STREAMING | {"schedule": schedule}, "auto") for schedule in SCHEDULES],
    "streaming, asynchronous": [Asynchronous(STREAMING, "auto")],
    DDP_TUNED: [
        *(Centralized(DDP, recipe=recipe) for recipe in ({"lr": 0.01}, {}, {"lr": 0.04})),
        *(Centralized(DDP | {"every": every}) for every in (2, 4)),
    ],
    "DDP + Nesterov": [Centralized(method, recipe=NESTEROV) for method in (DDP, DDP | {"every": 2})],
    "choco": [
        *(Contender(CHOCO, "complete", scale_rate(factor)) for factor in (1, 2, 4)),
        Contender(CHOCO | OVERLAPPED, "complete", scale_rate(0.5)),
        *(Contender(CHOCO | OVERLAPPED, "hypercube", scale_rate(factor)) for factor in (1, 2)),
    ],
    "dsgd": [
        *(Contender(DSGD | OVERLAPPED, ONE_PEER, scale_rate(factor)) for factor in (1, 2, 4)),
        Contender(DSGD | {"every": 2, "overlap": 2}, ONE_PEER, scale_rate(1)),
        *(Contender(DSGD | {"every": every, "overlap": every}, ONE_PEER, scale_rate(2)) for every in (2, 5)),
    ],
    "SPICE": [
        *(Contender(SPICE, CIRCLES, scale_rate(factor)) for factor in (0.5, 1, 2)),
        *(Contender(SPICE | {"selected": 512}, CIRCLES, scale_rate(factor)) for factor in (0.25, 0.5)),
        Contender(SPICE | {"outer_momentum": 0.6}, CIRCLES | {"peers": 6}, scale_rate(0.35, momentum=0.5)),
    ],
    "one node alone": [Alone(DDP | {"every": 4}, recipe=NESTEROV, steps=4 * STEPS)],
}
