"""Who gets a place of a job, and how a script's own store is reached from another supervisor."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from torch.distributed import TCPStore

from decentral.errors import ConfigError
from decentral.runtime.launch.supervision import places
from decentral.runtime.launch.supervision.places import Claims, announce_start, count_places, open_places
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.tcp import endpoint
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, open_job, wait_until

pytestmark = pytest.mark.timeout(90)


def test_supervisors_that_come_together_get_different_places() -> None:
    with open_job(0, 1, 0, 2) as (first, *newcomers), ThreadPoolExecutor(4) as pool:
        claimed = pool.map(lambda job: Claims(job).claim(range(1, 9)), newcomers)
        assert sorted(claimed) == [1, 2, 3, 4]  # type: ignore[type-var]
        wait_until(lambda: Claims(first).list_held(9) == [1, 2, 3, 4])


def test_a_place_is_taken_only_if_it_is_released_or_its_supervisor_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    with open_job(0, 0) as (first, second, third):
        claims = [*map(Claims, (first, second, third))]
        assert claims[1].claim([1]) == 1
        with monkeypatch.context() as patch:
            patch.setattr(places, "NEWS_S", -endpoint.SILENT_S)  # no wait for a supervisor without power
            assert claims[0].claim([1]) is None
        claims[1].release(1)
        assert claims[2].claim([1]) == 1
        third.close()
        Liveness(first.store).declare_dead(1)
        assert claims[0].claim([1]) == 1


def test_a_supervisor_that_was_cut_off_learns_that_its_place_is_taken() -> None:
    with open_job(0) as (first, second):
        claims = [*map(Claims, (first, second))]
        assert claims[1].claim([1]) == 1
        assert claims[1].pop_taken() == []
        first.mesh.reachable = frozenset([first.endpoint.id])
        Liveness(first.store).declare_dead(1)
        assert claims[0].claim([1]) == 1
        wait_until(lambda: claims[1].pop_taken() == [1])


def test_all_ranks_open_the_same_number_of_places() -> None:
    with open_job() as (job,):
        announce_start(job.store, range(2))
        assert count_places(job.store, 2) == 2
        with pytest.raises(ConfigError, match="found max_nodes=1; required: at least the 2 ranks that start the job"):
            open_places(job.store, 1)
        assert (open_places(job.store, 5), count_places(job.store, 2)) == ([2, 3, 4], 5)
        with pytest.raises(ConfigError, match="found max_nodes=6, but 5 on another rank"):
            open_places(job.store, 6)


def test_the_ranks_of_two_supervisors_find_one_store_of_torch_on_their_own_loopback() -> None:
    with open_job(0) as members:
        clients = []
        for rank, job in enumerate(members):
            job.open_script_store()
            variables = job.build_environment(rank, 2)
            address = variables["MASTER_ADDR"], int(variables["MASTER_PORT"])
            clients.append(TCPStore(*address, timeout=timedelta(seconds=PATIENCE_S)))
        assert clients[0].port != clients[1].port
        clients[1].set("key", "value" * 100_000)
        assert clients[0].get("key") == clients[1].get("key") == b"value" * 100_000
