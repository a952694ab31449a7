"""Every method of the registry as an experiment and in a wrapped loop, for the tests of laws that all must obey."""

from collections.abc import Callable, Iterable, Mapping
from itertools import count
from typing import Any, TypeVar

from decentral.algorithms import CONTROLLERS, ROBUST_METHODS
from decentral.config.registry import METHODS
from decentral.experiment.api.settings import load
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.preparation.local_settings.methods import choose_settings
from tests.integrations.loop.methods import WRAPPABLE

T = TypeVar("T")

NODES = 3
"""On a ring of three, every weight is 1/3."""

EXPERIMENT: dict[str, Any] = {
    "nodes": NODES,
    "rounds": 12,
    "batch_size": 16,
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 1.0},
    "model": {"name": "mlp", "hidden": [8]},
    "topology": "ring",
}

MORE_OFTEN = {"local-descent": {"algorithm": {"name": "local-descent", "every": 4}}}
"""Keys for the methods that would not communicate within five rounds."""

IN_REAL_SECONDS = {"every_s": 0.03, "weights": "identical"}
"""For a hub that updates at fixed times, in `wrap`. Its other weights grow with the time that a job takes."""

IN_OWN_LOOPS = [name for name in METHODS if name in {*WRAPPABLE, *CONTROLLERS, *ROBUST_METHODS}]
"""The methods that `wrap` takes. The others need samples or a server, or have no common rounds; DDP is torch's."""


def build_settings(name: str, **settings: Any) -> dict[str, Any]:
    """Return the keys of a short experiment in which a method communicates; `settings` replace some."""
    return EXPERIMENT | choose_settings(name) | MORE_OFTEN.get(name, {}) | settings


def prepare_run(settings: Mapping[str, Any]) -> PreparedRun:
    """Prepare the experiment with these keys for `decentral.experiment.run.simulate`."""
    return prepare_main_method(load(settings).experiment)


def build_wrap_arguments(name: str, **settings: Any) -> dict[str, Any]:
    """Return `algorithm` and `topology` of `wrap` for a method of IN_OWN_LOOPS."""
    chosen = build_settings(name, **settings)
    if isinstance(algorithm := chosen["algorithm"], dict) and "every_s" in algorithm:
        chosen["algorithm"] = algorithm | IN_REAL_SECONDS
    return {key: chosen[key] for key in ("algorithm", "topology")}


def run_in_sessions(
    cases: Iterable[str], train: Callable[[Session, str], T], wire: str = "shared-memory"
) -> dict[str, list[T]]:
    """Call `train` for each case on all ranks, which are threads; return its results by case and rank."""
    names = list(cases)

    def work(world: World) -> list[T]:
        results = []
        for name in names:
            session = Session(world, run_numbers[world.rank])
            try:
                results.append(train(session, name))
            except Exception as error:
                error.add_note(f"with {name}")
                raise
            finally:
                session.close()
        return results

    run_numbers = [count() for _ in range(NODES)]
    return dict(zip(names, map(list, zip(*on_ranks(NODES, work, wire=wire), strict=True)), strict=True))
