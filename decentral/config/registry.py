"""Methods, mixers and compressors by their names in experiments. A class declares its options.

To add one, add its file and a line here. Its module is imported only when an experiment names it.
"""

from importlib import import_module
from typing import Any

METHODS: dict[str, str] = {
    "dsgd": "decentral.algorithms.gossip.dsgd:DSGD",
    "streaming": "decentral.algorithms.gossip.streaming:Streaming",
    "hierarchical": "decentral.algorithms.gossip.hierarchical:Hierarchical",
    "choco": "decentral.algorithms.compressed.choco:Choco",
    "lead": "decentral.algorithms.compressed.lead:LEAD",
    "lead-lsvrg": "decentral.algorithms.compressed.lead_lsvrg:LEADLSVRG",
    "beer": "decentral.algorithms.compressed.beer:BEER",
    "motef": "decentral.algorithms.compressed.motef:MoTEF",
    "deepsqueeze": "decentral.algorithms.compressed.deepsqueeze:DeepSqueeze",
    "dcd": "decentral.algorithms.compressed.dcd:DCD",
    "ecd": "decentral.algorithms.compressed.ecd:ECD",
    "power-gossip": "decentral.algorithms.compressed.power_gossip:PowerGossip",
    "gradient-tracking": "decentral.algorithms.tracking.gradient_tracking:GradientTracking",
    "gt-hsgd": "decentral.algorithms.tracking.gt_hsgd:GTHSGD",
    "d2": "decentral.algorithms.tracking.d2:D2",
    "exact-diffusion": "decentral.algorithms.tracking.exact_diffusion:ExactDiffusion",
    "qg-dsgdm": "decentral.algorithms.gossip.quasi_global_momentum:QuasiGlobalMomentum",
    "qg-dadam": "decentral.algorithms.gossip.quasi_global_adam:QuasiGlobalAdam",
    "decentlam": "decentral.algorithms.gossip.decentlam:DecentLaM",
    "slowmo": "decentral.algorithms.gossip.slowmo:SlowMo",
    "momentum-tracking": "decentral.algorithms.tracking.momentum_tracking:MomentumTracking",
    "gut": "decentral.algorithms.tracking.global_update_tracking:GlobalUpdateTracking",
    "qg-gutm": "decentral.algorithms.tracking.quasi_global_update_tracking:QuasiGlobalUpdateTracking",
    "sgp": "decentral.algorithms.directed.stochastic_gradient_push:StochasticGradientPush",
    "relay-sgd": "decentral.algorithms.gossip.relay_sgd:RelaySGD",
    "gasloc": "decentral.algorithms.gossip.gasloc:GASLoC",
    "noloco": "decentral.algorithms.gossip.noloco:NoLoCo",
    "sparseloco": "decentral.algorithms.gossip.sparseloco:SparseLoCo",
    "sparta": "decentral.algorithms.gossip.sparta:Sparta",
    "epidemic": "decentral.algorithms.gossip.epidemic:EpidemicLearning",
    "diloco": "decentral.algorithms.centralized.diloco:DiLoCo",
    "streaming-diloco": "decentral.algorithms.centralized.streaming_diloco:StreamingDiLoCo",
    "fedavg": "decentral.algorithms.centralized.fedavg:FedAvg",
    "trust-distillation": "decentral.algorithms.distillation.trust_distillation:TrustDistillation",
    "feddf": "decentral.algorithms.distillation.feddf:FedDF",
    "alone": "decentral.algorithms.distillation.alone:Alone",
    "scaffold": "decentral.algorithms.federated.scaffold:Scaffold",
    "mime": "decentral.algorithms.federated.mime:Mime",
    "mime-lite": "decentral.algorithms.federated.mime_lite:MimeLite",
    "fedspeed": "decentral.algorithms.federated.fedspeed:FedSpeed",
    "fedaware": "decentral.algorithms.federated.fedaware:FedAware",
    "fedga": "decentral.algorithms.federated.fedga:FedGA",
    "gradalign": "decentral.algorithms.federated.fedga:GradAlign",
    "curriculum": "decentral.algorithms.federated.curriculum:Curriculum",
    "local-descent": "decentral.algorithms.federated.local_descent:LocalDescent",
    "mcgd": "decentral.algorithms.tokens.random_walk_sgd:RandomWalkSGD",
    "sa-srrw": "decentral.algorithms.tokens.sa_srrw:SASRRW",
    "walkman": "decentral.algorithms.tokens.walkman:Walkman",
    "token-gossip": "decentral.algorithms.tokens.token_gossip:TokenGossip",
    "token-exchange": "decentral.algorithms.tokens.token_exchange:TokenExchange",
    "delayed-dsgd": "decentral.algorithms.asynchronous.delayed_dsgd:DelayedDSGD",
    "ad-psgd": "decentral.algorithms.asynchronous.ad_psgd:ADPSGD",
    "swift": "decentral.algorithms.asynchronous.swift:Swift",
    "async-gradient-push": "decentral.algorithms.asynchronous.async_gradient_push:AsyncGradientPush",
    "async-sgd": "decentral.algorithms.hub.async_sgd:AsyncSGD",
    "ringmaster": "decentral.algorithms.hub.ringmaster:Ringmaster",
    "dc-asgd": "decentral.algorithms.hub.dc_asgd:DCASGD",
    "fedasync": "decentral.algorithms.hub.fedasync:FedAsync",
    "fedbuff": "decentral.algorithms.hub.fedbuff:FedBuff",
    "fedfix": "decentral.algorithms.hub.fedfix:FedFix",
    "allreduce": "decentral.algorithms.centralized.allreduce:AllReduceSGD",
    "powersgd": "decentral.algorithms.centralized.powersgd:PowerSGD",
    "ef14": "decentral.algorithms.centralized.ef14:EF14",
    "ef21": "decentral.algorithms.centralized.ef21:EF21",
    "ef21-sgdm": "decentral.algorithms.centralized.ef21_sgdm:EF21SGDM",
    "econtrol": "decentral.algorithms.centralized.econtrol:EControl",
    "dqsgd": "decentral.algorithms.centralized.dqsgd:DQSGD",
    "diana": "decentral.algorithms.centralized.diana:DIANA",
    "ec-sgd-diana": "decentral.algorithms.centralized.ec_sgd_diana:ECSGDDIANA",
    "dp-sgd": "decentral.algorithms.private.dp_sgd:DPSGD",
    "diff2": "decentral.algorithms.private.diff2:DIFF2",
    "ddp": "decentral.algorithms.ddp:DDP",
    "tree-allreduce": "decentral.algorithms.centralized.tree_allreduce:TreeAllReduce",
    "consensus-control": "decentral.algorithms.gossip.consensus_control:ConsensusControl",
    "robust": "decentral.algorithms.robust.robust_gossip:RobustGossip",
    "monna": "decentral.algorithms.robust.monna:MoNNA",
}

MIXERS: dict[str, str] = {
    "exact": "decentral.algorithms.mixers.exact:Exact",
    "rounded": "decentral.algorithms.mixers.rounded:Rounded",
    "public-copies": "decentral.algorithms.mixers.public_copies:PublicCopies",
    "pairwise": "decentral.algorithms.mixers.pairwise:Pairwise",
    "newest-value": "decentral.algorithms.mixers.newest_value:NewestValue",
    "scheduled-streams": "decentral.algorithms.streaming.scheduled:ScheduledStreams",
    "streams": "decentral.algorithms.streaming.asynchronous:Streams",
}
"""What the option `mixer` of a method may name; no mixer has the name of a method."""

COMPRESSORS: dict[str, str] = {
    "none": "decentral.compression.casting:build_cast",
    "bf16": "decentral.compression.casting:build_cast",
    "fp16": "decentral.compression.casting:build_cast",
    "int8": "decentral.compression.quantized:build_int8",
    "qsgd": "decentral.compression.quantized:build_qsgd",
    "natural": "decentral.compression.natural:build_natural",
    "sign": "decentral.compression.quantized:build_sign",
    "top-k": "decentral.compression.top_k:build_top_k",
    "threshold": "decentral.compression.top_k:build_top_k",
    "block-top-k": "decentral.compression.top_k:build_block_top_k",
    "random-k": "decentral.compression.random_k:build_random_k",
    "sketch": "decentral.compression.sketch:build_sketch",
    "low-rank": "decentral.compression.low_rank:build_low_rank",
}
"""What `compression` may name: a subclass of `Compressor`, whose fields are its options.

Those above are functions instead, which build a compressor from a space and from their section in `compression.py`.
"""


def class_of(name: str) -> type[Any]:
    """Import the class of a method or a mixer."""
    return import_class(METHODS.get(name) or MIXERS[name])


def import_class(path: str) -> type[Any]:
    """Import the class at `module:Class`."""
    module, _, name = path.partition(":")
    found: type[Any] = getattr(import_module(module), name)
    return found


def method_named(name: str) -> str | None:
    """Return the method or mixer of a class name, such as dsgd for DSGD; None if there is none."""
    return next((method for method, path in (METHODS | MIXERS).items() if path.endswith(f":{name}")), None)
