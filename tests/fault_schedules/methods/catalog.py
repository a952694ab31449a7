"""Every method that says that it survives failures, in several settings."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache

from decentral.algorithms import ALGORITHMS, ASYNCHRONOUS_METHODS, TOKEN_METHODS
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Layout
from decentral.topology.topology import Topology
from tests.algorithms.contract.faulty_runs import SURVIVING
from tests.algorithms.contract.problems import LAYOUTS, pushing
from tests.algorithms.contract.runs import sgd

LR = 0.05
STABLE_SETTINGS = {"lead random half": {"consensus_step": 0.2, "copy_step": 0.2}}
"""In place of those of the oracle's case, with which models diverge in the long run even without faults."""
FURTHER_SETTINGS = {
    "ad-psgd": [{"max_slowdown": 2}, {"every": 2}],
    "swift": [{"memory": False}, {"every": 2}, {"max_slowdown": 2}],
    "async-gradient-push": [{"weigh": False, "max_delay": 1}, {"max_slowdown": 2}],
}


@dataclass(frozen=True)
class Method:
    """A method with its settings.

    Attributes:
        suit: returns the topology that it uses in place of a drawn one.
        keeps_mean: whether a round without faults moves the mean by -LR times the mean gradient.
        agrees: whether the nodes' models converge to each other if there are no gradients.
    """

    label: str
    algorithm: Algorithm
    suit: Callable[[Topology], Topology] = lambda graph: graph
    layout: Layout = LAYOUTS["one block"]
    keeps_mean: bool = False
    agrees: bool = True


def _list_gossip() -> Iterator[Method]:
    for parameters in SURVIVING:
        name, case = parameters.values
        algorithm = ALGORITHMS[name](local=sgd(LR), **{**case.settings, **STABLE_SETTINGS.get(parameters.id, {})})
        # Without a recipient, some nodes of epidemic are heard less than others.
        method = Method(str(parameters.id), algorithm, case.on, case.layout, case.mean and name != "epidemic")
        if name == "deepsqueeze":  # it compresses the models themselves, which keeps them apart even without faults
            yield replace(method, label="deepsqueeze uncompressed", algorithm=replace(algorithm, compression="none"))
        yield replace(method, agrees=name != "deepsqueeze")
    pairs = ALGORITHMS["hierarchical"](local=sgd(LR), group=2, between="ranks").for_survival()
    yield Method("hierarchical", pairs, lambda graph: pairs.adapt_topology(graph)[0])


def _list_asynchronous() -> Iterator[Method]:
    for name, kind in ASYNCHRONOUS_METHODS.items():
        for settings in [{}, {"max_delay": 0}, {"max_delay": 2}, *FURTHER_SETTINGS.get(name, ())] * kind.survives:
            label = " ".join([name, *(f"{key}={value}" for key, value in settings.items())])
            method = Method(label, kind(local=sgd(LR), **{"max_slowdown": None, **settings}))
            yield (
                replace(method, suit=lambda graph: pushing(graph)[0]) if kind.mixing == "column-stochastic" else method
            )


def _list_tokens() -> Iterator[Method]:
    for name, kind in TOKEN_METHODS.items():
        for tokens, visits in ([(1, 2)] if name == "walkman" else [(1, 2), (3, 1)]) * kind.survives:
            yield Method(
                f"{name} tokens={tokens}",
                kind(local=sgd(LR), tokens=tokens, visits=visits, survive=True),
                agrees=not kind.model_walks,
            )


@cache
def list_methods() -> dict[str, Method]:
    """Return all of them, by label."""
    return {method.label: method for method in (*_list_gossip(), *_list_asynchronous(), *_list_tokens())}


def choose_method(seed: int) -> str:
    """Return the label for a seed: of five seeds, three are of gossip in rounds, one asynchronous and one of tokens."""
    family = (ALGORITHMS, ALGORITHMS, ALGORITHMS, ASYNCHRONOUS_METHODS, TOKEN_METHODS)[seed % 5]
    labels = [label for label in list_methods() if label.split()[0] in family]
    return labels[seed // 5 % len(labels)]
