"""The gallery in the order of predicted rates."""

import pytest

from decentral.topology import gallery
from decentral.topology.analysis.ranking import Criterion, LinkProfile, RankedTopology, explain_ranking, rank_topologies

NAMES = ("complete", "davis", "hypercube", "ring", "star", "torus")


def order(entries: list[RankedTopology]) -> list[str]:
    return [entry.name for entry in entries]


def test_by_the_rate_at_the_best_learning_rate() -> None:
    entries, omitted = rank_topologies(NAMES, 32, None, Criterion())
    assert order(entries) == ["complete", "hypercube", "torus", "ring", "davis", "star"]
    assert not omitted
    assert entries[3].rate == pytest.approx(0.12566, abs=1e-4)
    assert entries[3].learning_rate == pytest.approx(0.0914, abs=1e-3)
    sentence = explain_ranking(entries, Criterion())
    assert "not by the spectral gap" in sentence
    assert "ring, number 4 by convergence per round, is number 6 of 6 by the gap" in sentence


def test_what_does_not_exist_or_talks_too_much_is_left_out_with_the_reason() -> None:
    entries, omitted = rank_topologies(NAMES, 24, 4, Criterion())
    assert order(entries) == ["torus", "ring"]
    reasons = {one.name: one.reason for one in omitted}
    assert set(reasons) == {"complete", "davis", "hypercube", "star"}
    assert "its busiest node has 23 neighbors in a round, above 4" in reasons["star"]
    assert "32" in reasons["davis"]
    assert all("\n" not in reason for reason in reasons.values())


def test_by_n_w_at_a_gamma() -> None:
    entries, _ = rank_topologies(NAMES, 32, None, Criterion(gamma=0.999))
    assert order(entries)[0] == "complete"
    assert [entry.score for entry in entries] == sorted((entry.neighbors for entry in entries), reverse=True)
    assert dict(zip(order(entries), entries, strict=True))["ring"].score == pytest.approx(28.9, rel=0.01)


def test_at_a_learning_rate_that_a_topology_does_not_bear_it_comes_last() -> None:
    entries, _ = rank_topologies(NAMES, 32, None, Criterion(learning_rate=0.1))
    assert order(entries)[-1] == "star"
    assert entries[-1].rate is not None
    assert entries[-1].rate < 0 < (entries[0].rate or 0)


def test_per_second_few_messages_count() -> None:
    """On a slow link the ring's two messages win over the complete graph's 31; on one of pure latency they do not."""
    slow = Criterion(link=LinkProfile(model_bytes=4e7, rate_bit_s=1e8, latency_s=0.0))
    entries, _ = rank_topologies(("complete", "ring"), 32, None, slow)
    assert order(entries) == ["ring", "complete"]
    assert [entry.round_s for entry in entries] == pytest.approx([2 * 3.2, 31 * 3.2])
    far = Criterion(link=LinkProfile(model_bytes=4.0, rate_bit_s=1e12, latency_s=0.1))
    assert order(rank_topologies(("complete", "ring"), 32, None, far)[0]) == ["complete", "ring"]


@pytest.mark.long
@pytest.mark.usefixtures("few_turns")
def test_the_whole_gallery_can_be_ranked() -> None:
    """Each name is either ranked or left out with a reason, whatever its kind of matrix and schedule."""
    entries, omitted = rank_topologies(gallery.list_names(), 12, None, Criterion())
    assert {*order(entries), *(one.name for one in omitted)} == set(gallery.list_names())
    assert len(entries) >= 7
