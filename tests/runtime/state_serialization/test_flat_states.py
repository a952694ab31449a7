"""States that were stored before methods had parts, with the fields of rule and mixer side by side, still load."""

from copy import deepcopy
from typing import Any

import pytest
import torch

from decentral.config.registry import class_of
from decentral.runtime.method_state import load_fields, save_fields
from decentral.runtime.state_serialization import pack, unpack
from tests.algorithms.contract.free_runs import even, play_freely
from tests.algorithms.contract.problems import DIMENSION, Quadratics, shipped
from tests.algorithms.contract.runs import kept, sgd, simulate

SIGN = {"compression": "sign", "consensus_step": 0.3}
ARRIVALS = "staleness came sent"
EARLIER: list[tuple[str, dict[str, Any], str, str]] = [
    ("dsgd", {"order": "adapt-while-communicate"}, "DSGDState", "drift message"),
    ("dsgd", {"compression": "bf16"}, "DSGDState", "drift message"),
    ("hierarchical", {"group": 1}, "HierarchicalState", "drift part whole"),
    ("choco", SIGN, "ChocoState", "copies"),
    ("deepsqueeze", SIGN, "DeepSqueezeState", "error packed memory"),
    ("power-gossip", {}, "PowerGossipState", "factors"),
    ("qg-dsgdm", {}, "MomentumState", "momentum half lr"),
    ("qg-dadam", {}, "AdamState", "first second half"),
    ("decentlam", {}, "MomentumState", "momentum half lr"),
    ("slowmo", {"every": 2}, "SlowMoState", "momentum anchor lr"),
    ("gasloc", {"every": 2}, "GASLoCState", "anchor before ahead is_new"),
    ("noloco", {"every": 2}, "NoLoCoState", "momentum anchor sent is_new"),
    ("sparta", {"fraction": 0.3}, "SpartaState", "part"),
    ("epidemic", {}, "State", ""),
    ("local-descent", {"every": 2}, "State", ""),
    ("ad-psgd", {}, "PairState", f"{ARRIVALS} offered asked since change mark overdue late quickest"),
    ("swift", {}, "SwiftState", f"{ARRIVALS} drift known expires"),
]
"""Method, options, and the class and further fields of its State as they were stored."""
SCRATCH = (".start", ".drift", ".message")


def train(name: str, options: dict[str, Any], rounds: int) -> Any:
    """Return the State of node 0."""
    ring, problem = shipped("ring", 4), Quadratics.draw(4)
    method, starts = class_of(name)(local=sgd(0.05), **options).for_topology(ring), problem.b * 0 + 1
    if method.is_asynchronous:
        return play_freely(method, ring, problem.answers(), starts, even(4), rounds=rounds)[0].states[0]
    return simulate(method, ring, problem.answers(), starts, rounds).states[0]


def flatten(trees: dict[str, Any], earlier_fields: str) -> dict[str, Any]:
    """Return the trees of a State's fields as they were stored; a field that is gone holds the tensor `state.gone`."""
    parts = [part["object"][2] for name in ("rule", "mixer") if (part := trees.pop(name))]
    nested = {name: tree for part in parts for name, tree in part.items()}
    return trees | {name: nested.get(name, {"tensor": "state.gone"}) for name in earlier_fields.split()}


def assert_same(loaded: Any, saved: Any) -> None:
    found, required = ({k: v for k, v in kept(state).items() if not k.endswith(SCRATCH)} for state in (loaded, saved))
    assert found.keys() == required.keys()
    for name, value in required.items():
        assert torch.equal(found[name], value) if isinstance(value, torch.Tensor) else found[name] == value, name


@pytest.mark.parametrize(("name", "options", "kind", "earlier_fields"), EARLIER, ids=[case[0] for case in EARLIER])
def test_a_flat_state_loads(name: str, options: dict[str, Any], kind: str, earlier_fields: str) -> None:
    state, gone = train(name, options, 3), torch.full((DIMENSION,), torch.nan)

    tree, tensors = pack(state, "state")
    tree = {"object": ["decentral", kind, flatten(tree["object"][2], earlier_fields)]}
    assert_same(unpack(tree, deepcopy(tensors) | {"state.gone": gone}, train(name, options, 0)), state)

    saved, fresh = save_fields(state), train(name, options, 0)
    tree = {"dict": list(flatten(dict(saved["tree"]["dict"]), earlier_fields).items())}
    load_fields(fresh, {"tree": tree, "algorithm": saved["algorithm"] | {"gone": gone}})
    fresh.x.copy_(state.x)
    assert_same(fresh, state)


def test_a_pairs_stored_scratch_is_dropped() -> None:
    state = train("ad-psgd", {}, 3)
    tree, tensors = pack(state, "state")
    tree["object"][2]["mixer"]["object"][2]["change"] = {"tensor": "state.gone"}
    assert_same(unpack(tree, deepcopy(tensors) | {"state.gone": torch.ones(DIMENSION)}, train("ad-psgd", {}, 0)), state)
