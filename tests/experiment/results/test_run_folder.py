"""A run folder: its lock, and its graph, which has links with the mean of their weights, whatever the schedule."""

import errno
import fcntl
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.experiment.results.run_folder import lock_run_folder, summarize_topology
from tests.topology.topologies import lopsided, named, one_peer_exponential, random_matchings


def test_a_static_graph_has_its_weights() -> None:
    found = summarize_topology(named("star", 4))
    assert found.edges == [(0, j, pytest.approx(1 / 4)) for j in (1, 2, 3)]
    assert found.self_weights == pytest.approx([1 / 4, 3 / 4, 3 / 4, 3 / 4])


def test_a_directed_schedule_has_the_mean_of_both_directions_and_of_all_turns() -> None:
    found = summarize_topology(one_peer_exponential(8))
    assert len(found.edges) == 8 * 2 + 4  # shifts by 1 and 2, and by 4, which is its own way back
    assert {(0, 1): 1 / 12, (0, 4): 1 / 6}.items() <= {(i, j): pytest.approx(w) for i, j, w in found.edges}.items()
    assert found.spectral_gap == 1


def test_a_drawn_schedule_has_the_mean_of_its_sampled_turns() -> None:
    found = summarize_topology(random_matchings(6))
    assert len(found.edges) == 15
    assert sum(weight for _, _, weight in found.edges) == pytest.approx(3 / 2)
    assert 0.2 < found.spectral_gap < 0.4


def test_a_column_stochastic_graph_has_a_gap() -> None:
    assert 0 < summarize_topology(lopsided(6)).spectral_gap < 1


def test_a_run_folder_is_locked_where_the_file_system_has_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "started.json").touch()
    with lock_run_folder(tmp_path), pytest.raises(ConfigError, match="another command is running in"):
        lock_run_folder(tmp_path).__enter__()

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", refuse)  # as on Lustre without -o flock
    with lock_run_folder(tmp_path), lock_run_folder(tmp_path):
        pass
