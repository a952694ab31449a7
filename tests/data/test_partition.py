"""Every partition covers the samples exactly; the same seed gives the same one; skew follows its parameter."""

from hashlib import sha256
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral import config
from decentral.data.loading import load_data
from decentral.data.partition import PARTITIONS, split_samples
from decentral.errors import ConfigError
from tests.support.combinations import for_each, for_each_row

SECTIONS = {
    "iid": config.IID(name="iid"),
    "dirichlet": config.Dirichlet(name="dirichlet", alpha=1.0, min_samples=1),
    "shards": config.Shards(name="shards", per_node=2),
    "dirichlet-grouped": config.GroupedDirichlet(name="dirichlet-grouped", alpha=1.0, group=3, min_share=0.1),
    "quantity": config.Quantity(name="quantity", alpha=1.0, min_samples=1),
    "power-law": config.PowerLaw(name="power-law", exponent=1.0),
    "natural": config.Natural(name="natural"),
}
BY_CLASS = ["dirichlet", "dirichlet-grouped", "shards"]


def origins_of(samples, origins=30):
    return torch.arange(samples) % origins


def labels_of(samples, classes=10, seed=0):
    return torch.from_numpy(np.random.default_rng(seed).integers(classes, size=samples))


def skew(parts, targets):
    """Mean over nodes of the total variation distance between the node's classes and all nodes'."""
    overall = torch.bincount(targets, minlength=10) / len(targets)
    return np.mean(
        [float((torch.bincount(targets[p], minlength=10) / len(p) - overall).abs().sum()) / 2 for p in parts]
    )


def test_every_partition_is_tested():
    assert SECTIONS.keys() == PARTITIONS.keys()


@pytest.mark.parametrize("name", SECTIONS)
@settings(max_examples=8, deadline=None)
@given(nodes=st.integers(1, 12), samples=st.integers(120, 400), classes=st.integers(1, 10), seed=st.integers(0, 2**31))
def test_every_sample_is_on_one_node_and_no_node_is_empty(name, nodes, samples, classes, seed):
    parts = split_samples(SECTIONS[name], labels_of(samples, classes, seed), nodes, seed, origins_of(samples))
    assert len(parts) == nodes
    assert torch.equal(torch.cat(parts).sort().values, torch.arange(samples))
    for part in parts:
        assert part.dtype == torch.int64
        assert len(part) > 0
        assert (part.diff() > 0).all()


@for_each(name=SECTIONS)
def test_the_seed_and_nothing_else_decides(name):
    targets = labels_of(300)
    first, again, other = (split_samples(SECTIONS[name], targets, 5, seed, origins_of(300)) for seed in (3, 3, 4))
    assert all(torch.equal(a, b) for a, b in zip(first, again, strict=True))
    assert not all(torch.equal(a, b) for a, b in zip(first, other, strict=True))


@for_each_row(
    ("name", "digest"),
    [
        ("iid", "eda88c8769adc365"),
        ("dirichlet", "a9c2c5e92a522026"),
        ("shards", "32121c547f0f26a3"),
        ("dirichlet-grouped", "906bc6787099c431"),
        ("quantity", "8385ce2ed58a3561"),
        ("power-law", "3cb040d7e1a538f0"),
        ("natural", "ec0bdb63dfbd3b4e"),
    ],
)
def test_partitions_of_digits_never_change(name, digest):
    """A partition that drifts between versions makes runs of one seed incomparable, and nothing else would show it."""
    section = config.Digits(name="digits", test_fraction=0.2)
    targets = load_data(section, 8, 0, Path(), torch.float32).train_targets
    parts = split_samples(SECTIONS[name], targets, 8, 1, origins_of(len(targets)))
    text = ";".join(",".join(map(str, part.tolist())) for part in parts)
    assert sha256(text.encode()).hexdigest()[:16] == digest


def test_without_a_section_the_split_is_iid_and_equal_to_one_sample():
    targets = torch.zeros(103)
    parts = split_samples(None, targets, 10, 0)
    assert all(torch.equal(a, b) for a, b in zip(parts, split_samples(SECTIONS["iid"], targets, 10, 0), strict=True))
    assert {len(part) for part in parts} == {10, 11}


def test_skew_grows_as_alpha_falls():
    targets = labels_of(5000)
    alphas = (1e4, 10.0, 1.0, 0.1)
    skews = [
        np.mean(
            [
                skew(
                    split_samples(config.Dirichlet(name="dirichlet", alpha=alpha, min_samples=1), targets, 10, seed),
                    targets,
                )
                for seed in range(5)
            ]
        )
        for alpha in alphas
    ]
    assert all(less < more for less, more in pairwise(skews))
    assert skews[0] < 0.02
    assert skews[-1] > 0.5


def test_dirichlet_draws_until_every_node_has_its_minimum():
    section = config.Dirichlet(name="dirichlet", alpha=0.1, min_samples=20)
    assert min(map(len, split_samples(section, labels_of(2000), 10, 0))) >= 20


def test_shards_give_each_node_about_as_many_classes_as_shards():
    targets = torch.arange(10).repeat(100)
    for part in split_samples(config.Shards(name="shards", per_node=2), targets, 10, 0):
        assert len(part) == 100
        assert len(targets[part].unique()) <= 2
    single = split_samples(config.Shards(name="shards", per_node=1), targets, 10, 0)
    assert [len(targets[part].unique()) for part in single] == [1] * 10


@pytest.mark.parametrize(
    ("section", "samples", "nodes", "message"),
    [
        (None, 3, 4, r"3 training samples for 4 nodes; .* lower nodes"),
        (
            config.Dirichlet(name="dirichlet", min_samples=30),
            100,
            4,
            r"need 120, found 100; lower min_samples or nodes",
        ),
        (
            config.Dirichlet(name="dirichlet", alpha=1e-4, min_samples=5),
            100,
            10,
            r"alpha=0.0001\) left one of 10 nodes with fewer than 5 samples in each of 20 draws; raise alpha",
        ),
        (config.Shards(name="shards", per_node=30), 100, 4, r"4 nodes with 30 shards .* 120 samples, found 100"),
        (
            config.GroupedDirichlet(name="dirichlet-grouped", alpha=1e-3, min_share=0.9),
            100,
            10,
            r"dirichlet-grouped\(alpha=0.001\) left one of 10 nodes with fewer than 9 samples .* lower min_share",
        ),
        (config.Quantity(name="quantity", min_samples=30), 100, 4, r"need 120, found 100; lower min_samples or nodes"),
        (
            config.Quantity(name="quantity", alpha=1e-3, min_samples=9),
            100,
            10,
            r"quantity\(alpha=0.001\) left one of 10 nodes with fewer than 9 samples in each of 20 draws",
        ),
        (
            config.PowerLaw(name="power-law", exponent=3),
            100,
            10,
            r"power-law\(exponent=3\) gives the smallest of 10 nodes 0 of 100 samples; required: 2: lower exponent",
        ),
        (SECTIONS["natural"], 100, 4, "the origins of samples, which this data does not have; use pydoc-topics"),
    ],
)
def test_what_cannot_be_met_is_refused(section, samples, nodes, message, monkeypatch):
    monkeypatch.setattr("decentral.data.partition.MAX_DRAWS", 20)
    with pytest.raises(ConfigError, match=message):
        split_samples(section, labels_of(samples), nodes, 0)


@for_each(name=BY_CLASS, targets=[torch.zeros(50), torch.zeros(50, 2, dtype=torch.int64)])
def test_splitting_by_class_needs_classes(name, targets):
    with pytest.raises(ConfigError, match=f"partition '{name}' splits by class, but the targets are .* partition iid"):
        split_samples(SECTIONS[name], targets, 5, 0)


def test_grouped_nodes_hold_half_an_equal_share_and_stop_taking_at_a_whole_one():
    """Plain Dirichlet at this alpha gives some nodes a twentieth of an equal share; the paper's code never does."""
    targets, nodes = torch.arange(10).repeat_interleave(320), 16
    section = config.GroupedDirichlet(name="dirichlet-grouped", alpha=0.1)
    for seed in range(5):
        parts = split_samples(section, targets, nodes, seed)
        assert min(map(len, parts)) >= 0.5 * 200
        for part in parts:
            # Whoever holds a whole share gets nothing of a further class: without the last one there was room.
            *_, last = targets[part].unique(return_counts=True)[1].tolist()
            assert len(part) - last < 201
    assert skew(parts, targets) > 0.5


def test_groups_share_the_samples_in_proportion_to_their_nodes():
    targets = labels_of(1600)
    parts = split_samples(config.GroupedDirichlet(name="dirichlet-grouped", alpha=0.5, group=10), targets, 16, 0)
    assert sum(map(len, parts[:10])) == 1000
    first, second = torch.cat(parts[:10]), torch.cat(parts[10:])
    assert skew([first, second], targets) < 0.1  # chunks are random, whatever alpha


def test_one_group_of_all_nodes_with_a_large_alpha_is_nearly_iid():
    targets = torch.arange(10).repeat(500)
    section = config.GroupedDirichlet(name="dirichlet-grouped", alpha=1e5)
    assert skew(split_samples(section, targets, 10, 0), targets) < 0.02


def test_quantity_skew_leaves_the_classes_alone():
    targets = labels_of(6000)
    parts = split_samples(config.Quantity(name="quantity", alpha=2.0, min_samples=100), targets, 8, 0)
    sizes = sorted(map(len, parts))
    assert sizes[-1] > 2 * sizes[0]
    assert skew(parts, targets) < 0.06
    assert len({len(part) for part in split_samples(config.Quantity(name="quantity", alpha=1e6), targets, 8, 0)}) > 1


def test_a_power_law_gives_the_second_node_half_of_the_first():
    parts = split_samples(config.PowerLaw(name="power-law", exponent=1.0), labels_of(2500), 4, 0)
    assert sorted(map(len, parts), reverse=True) == [1200, 600, 400, 300]
    assert skew(parts, labels_of(2500)) < 0.1
    assert {
        len(part) for part in split_samples(config.PowerLaw(name="power-law", exponent=0), labels_of(400), 4, 0)
    } == {100}


def test_a_natural_split_keeps_origins_together_and_nodes_equally_full():
    sizes = [50, 40, 30, 30, 20, 10, 10, 10]
    origins = torch.repeat_interleave(torch.arange(8) * 7, torch.tensor(sizes))[torch.randperm(200)]
    parts = split_samples(SECTIONS["natural"], torch.zeros(200), 4, 0, origins)
    owners = [set(origins[part].tolist()) for part in parts]
    assert sum(map(len, owners)) == 8
    assert {len(part) for part in parts} == {50}
    with pytest.raises(ConfigError, match="8 origins for 9 nodes; every node needs one of its own: lower nodes"):
        split_samples(SECTIONS["natural"], torch.zeros(200), 9, 0, origins)
