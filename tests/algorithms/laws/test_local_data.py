"""With local data, every method trains on ranks that hold only their own rows, as it does in a simulation."""

from pathlib import Path

import pytest
import torch

from decentral.config.registry import METHODS
from decentral.data.site_data import Sites
from decentral.errors import ConfigError
from decentral.experiment.api.settings import load
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import run_rank, simulate
from decentral.runtime.averaged_model import TrainedModules
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import NODES, build_settings
from tests.data.site_tables import write_sites
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE


@pytest.mark.long
@IGNORE_NOTICES_OF_METHODS
@pytest.mark.filterwarnings(r"ignore:.*site-\{node\}\.csv")  # how its columns are read, which tests/data asserts
@pytest.mark.parametrize("name", [name for name in METHODS if name not in ELSEWHERE])
def test_a_method_needs_no_row_of_another_node(name: str, tmp_path: Path) -> None:
    write_sites(tmp_path)
    settings = build_settings(name, data=str(tmp_path / "site-{node}.csv"), partition=None, batch_size=4, rounds=6)
    try:
        whole = prepare_main_method(experiment := load(settings).experiment)
    except ConfigError as error:
        assert "local data" in str(error)  # noqa: PT017
        return
    rows: list[Evaluation] = []

    def work(world: World) -> TrainedModules:
        sites = Sites(experiment.data, NODES, tmp_path, torch.float32, None)  # type: ignore[arg-type]
        prepared = prepare_main_method(experiment, data=sites.load_own(world.rank, world.gather_texts))
        return run_rank(world, prepared, 0, 0, rows.append)

    trained = on_ranks(NODES, work, wire="gloo")
    assert [site.test_samples for site in rows[-1].sites or () if site.together] == [12, 6, 4]
    if whole.is_asynchronous or getattr(experiment.algorithm, "tokens", 1) > 1:  # whose order depends on time
        return
    tolerance = 1e-5 if experiment.algorithm.centralized else 0.0  # gloo's all-reduce adds in its own order
    for node, module in simulate(whole, lambda _: None).items():
        torch.testing.assert_close(trained[node][node].state_dict(), module.state_dict(), rtol=0, atol=tolerance)
