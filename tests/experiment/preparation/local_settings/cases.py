"""Each part of local training, and several at once, as keys of an experiment with four nodes."""

from pathlib import Path
from typing import Any

from tests.experiment.checkpoint.runs import Place
from tests.experiment.preparation.local_settings.batch_size_runs import AGREED, BASE, DIVE, FOLLOWS
from tests.experiment.preparation.local_settings.data_orders import ORDERS, PACED
from tests.experiment.preparation.local_settings.matching_sections import DRIFTING, MIXING
from tests.experiment.preparation.local_settings.methods import EIGHT_ROUNDS
from tests.experiment.preparation.local_settings.regularizer_sections import REGULARIZERS
from tests.experiment.preparation.local_settings.sparse_runs import SECTIONS
from tests.optim.cases import CASES as OPTIMIZERS

CHOCO = {"name": "choco", "compression": "top-k", "consensus_step": 0.2}
SURVIVING = {"transport": {"name": "gloo", "survive": True, "patience_s": 60}}
GROWING = BASE | {"adaptive_batch": AGREED}
FOLLOWING = GROWING | {"optimizer": FOLLOWS}
SCHEDULE = {"schedule": {"name": "refined", "file": "rates.txt", "rounds": 14}}
ORDERED = {order: {"order": order, "batch_size": 70} for order in ORDERS if isinstance(order, str)}
"""Batches so large that an epoch ends within the run."""
TOGETHER = GROWING | {
    "optimizer": OPTIMIZERS["lookahead"] | FOLLOWS | SCHEDULE | {"lr": 0.005},
    "order": PACED,
    "regularizers": REGULARIZERS[1],
}

FOR_DDP: dict[str, dict[str, Any]] = {
    **{name: {"optimizer": section} for name, section in OPTIMIZERS.items()},
    **{kind: {"sparsity": SECTIONS[kind]} for kind in ("dpf", "core", "trp")},
    **{f"together-{kind}": TOGETHER | {"sparsity": SECTIONS[kind]} for kind in ("dpf", "core", "trp")},
    "spectral": {"regularizers": REGULARIZERS[1]} | ORDERED["with-replacement"],
    "wasserstein": {"regularizers": REGULARIZERS[2]} | ORDERED["random-reshuffling"],
    "schedule": {"optimizer": SCHEDULE} | ORDERED["single-shuffle"],
    "anti-curriculum": {"order": PACED | {"name": "anti-curriculum"}, "batch_size": 70},
    "reference": BASE | {"optimizer": {"name": "adam", "lr": 0.01, "batch_scaling": {"reference": 16}}},
    "divebatch": BASE | {"adaptive_batch": DIVE},
    "agreed": FOLLOWING,
}
"""DDP must train these as all-reduce does. Not ghost noise, which it draws otherwise, as it does dropout."""

CASES = FOR_DDP | {
    "ghost-noise": {"regularizers": "ghost-noise"},
    "agreed-one-peer": GROWING | {"transport": "gloo", "topology": "one_peer_exponential"},
    "agreed-surviving": GROWING | SURVIVING | {"algorithm": CHOCO},
    "agreed-groups": FOLLOWING | {"algorithm": {"name": "hierarchical", "group": 2}},
    "agreed-server": GROWING | {"algorithm": {"name": "scaffold", "every": 2}},
    "mask": {"sparsity": SECTIONS["mask"]},
    "together-mask": TOGETHER | SURVIVING | {"sparsity": SECTIONS["mask"], "weight_matching": "evaluation"},
    "together-matched": TOGETHER | {"sparsity": SECTIONS["dpf"], "weight_matching": "mixing"},
    "stored": {"data": "tests.data.datasets:load", "order": PACED},
    **{
        f"matched-{number}": DRIFTING | {"algorithm": algorithm, "model": "mlp", "weight_matching": "mixing"}
        for number, algorithm in enumerate(MIXING)
    },
}

ON_RANKS = [case for case in CASES if case not in OPTIMIZERS] + ["nested", "rotational-adamw", "frugal-svd", "m-fac"]
"""Of the optimizers, one for each kind of state; tests/optim/test_own_loop.py saves and loads all of them on ranks."""


def build_place(folder: Path, case: str) -> Place:
    """Nine hidden units, so that on an accelerator some parameters are copies."""
    folder.mkdir(exist_ok=True)
    (folder / "rates.txt").write_text("0.5\n1\n0\n")
    return Place(folder, **EIGHT_ROUNDS | {"nodes": 4, "model": {"name": "mlp", "hidden": [9]}} | CASES[case])
