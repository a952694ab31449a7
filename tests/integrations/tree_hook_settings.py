"""The graphs, groups and nodes that a `TreeState` takes or refuses, what it sends, and what it leaves behind."""

import copy
import gc
import os
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import networkx as nx
import pytest
import torch
import torch.distributed as dist

import decentral
from decentral import TreeState
from decentral.errors import ConfigError
from tests.integrations.tree_hook_ranks import (
    RANKS,
    assert_averages,
    assert_mean,
    build_average,
    draw,
    flatten,
    gather,
    note,
    select_rows,
)

SHAPE = (256, 256)
ELEMENTS = SHAPE[0] * SHAPE[1]
RING = {(0, 1), (1, 2), (2, 3), (0, 3)}
PATH = {(0, 1), (1, 2), (2, 3)}
STAR = {(0, 1), (0, 2), (0, 3)}
COMPLETE = {*nx.complete_graph(RANKS).edges}


def list_attributes_of_torch() -> dict[tuple[str, str], int]:
    """Return the identities of the functions and classes that a patch for training would replace."""
    owners = [torch, torch.Tensor, torch.nn.Module, torch.optim.Optimizer, torch.optim.SGD, torch.autograd]
    owners += [dist, dist.distributed_c10d, dist.ProcessGroup, torch.nn.parallel.DistributedDataParallel]
    return {
        (owner.__name__, name): id(value) for owner in owners for name, value in vars(owner).items() if callable(value)
    }


def check_nothing_of_torch_is_patched() -> None:
    """It is the first case of its job, so no earlier state can have patched anything."""
    build_average(draw([SHAPE]), None)(draw([SHAPE]))
    before = list_attributes_of_torch()
    random_state = torch.get_rng_state()
    states = [TreeState(), TreeState("ring", 2)]
    for state in states:
        assert_averages(state)
    changed = list_attributes_of_torch().items() ^ before.items()
    assert not changed, changed
    assert torch.equal(torch.get_rng_state(), random_state)


@contextmanager
def count_sent_bytes() -> Iterator[torch.Tensor]:
    """Yield a vector that has, after the context, the bytes that this rank has sent to each rank."""
    sends = []
    send = dist.ProcessGroup.send

    def record(group: Any, tensors: list[torch.Tensor], rank: int, tag: int) -> Any:
        sends.append((rank, tensors[0].nbytes))
        return send(group, tensors, rank, tag)

    counts = torch.zeros(RANKS)
    with patch.object(dist.ProcessGroup, "send", record):
        yield counts
    for rank, size in sends:
        counts[rank] += size


def measure_traffic(state: TreeState) -> torch.Tensor:
    """Return the bytes of a second step, by sender and receiver."""
    given = draw([SHAPE])
    average = build_average(given, state)
    average(given)
    with count_sent_bytes() as counts:
        found = average(given)
    assert_mean(found, given, {0.3: 1.3, 1: 3.0, 2: 1.3}.get(state.bits, 0.3))
    return gather([counts])


def list_used_edges(traffic: torch.Tensor) -> set[tuple[int, int]]:
    return {(min(pair), max(pair)) for pair in traffic.nonzero().tolist()}


def check_each_form_of_a_graph_uses_only_its_edges() -> None:
    file = Path(f"bent_{dist.get_rank()}.py")
    file.write_text("import networkx as nx\n\n\ndef build(nodes):\n    return nx.path_graph([2, 0, 3, 1])\n")
    labeled = nx.relabel_nodes(nx.star_graph(3), {0: "a", 1: ("b", 1), 2: 7.5, 3: frozenset()})
    looped = nx.Graph([*sorted(PATH), (1, 1)])
    forms = [
        ({"name": "random_regular", "degree": 3}, COMPLETE),
        (str(file), {(0, 2), (0, 3), (1, 3)}),
        (labeled, STAR),
        ("complete", COMPLETE),
        ("ring", RING),
        (nx.path_graph([3, 1, 0, 2]), {(1, 3), (0, 1), (0, 2)}),
        (looped, PATH),
        ([nx.cycle_graph(RANKS)], RING),
        ({"name": nx.path_graph(RANKS)}, PATH),
        ({"name": "auto", "graph": nx.path_graph(RANKS)}, PATH),
    ]
    warnings.filterwarnings("ignore", "the given graph: its nodes are numbered in their order")
    for topology, edges in select_rows(forms, 3):
        with note(topology):
            used = list_used_edges(measure_traffic(TreeState(topology)))
            assert used == edges, used


def check_auto_measures_the_links() -> None:
    assert_averages(TreeState("auto"))


def check_a_slow_link_carries_little() -> None:
    graph = nx.cycle_graph(RANKS)
    nx.set_edge_attributes(graph, 1e9, "rate")
    graph.edges[1, 2]["rate"] = 1e7
    traffic = measure_traffic(TreeState(graph))
    assert traffic[1, 2] < 0.05 * traffic[0, 1], traffic


def check_messages_have_their_bits() -> None:
    """Each element goes up and down the three edges of a tree, so nothing is left for a collective to carry."""
    for bits in select_rows((4, 0.3, 1, 2, 8, 16, 32)):
        per_element = 8 * float(measure_traffic(TreeState("ring", bits)).sum()) / (2 * (RANKS - 1) * ELEMENTS)
        assert bits - 0.02 <= per_element < bits + (0.1 if bits < 1 else 0.5), (bits, per_element)


def check_ranks_of_a_host_send_their_shards_to_their_counterparts() -> None:
    traffic = measure_traffic(TreeState("ring", ranks_per_node=2))
    assert list_used_edges(traffic) == {(0, 1), (2, 3), (0, 2), (1, 3)}
    for sent in (traffic[0, 2], traffic[3, 1]):
        assert ELEMENTS / 4 <= sent < 1.2 * ELEMENTS / 4, traffic


def check_ranks_of_one_host_reduce_exactly() -> None:
    given = draw([SHAPE, (3,)])
    for state in (TreeState(bits=1, ranks_per_node="host"), TreeState(nx.empty_graph(1), 1)):
        assert_mean(build_average(given, state)(given), given, 1e-6)


def check_subgroups_and_a_rank_alone() -> None:
    groups = [dist.new_group(ranks) for ranks in ([0, 2, 3], [1])]
    group = groups[dist.get_rank() == 1]
    for topology, bits in select_rows([("path", 4), ("complete", 2), ("auto", 8)]):
        found = assert_averages(TreeState(topology, bits, process_group=group), group=group)
        is_own = torch.equal(flatten(found), flatten(draw([tensor.shape for tensor in found], 1)))
        assert is_own == (dist.get_rank() == 1)


def check_a_group_without_this_rank_is_refused() -> None:
    group = dist.new_group([0, 1])
    if dist.get_rank() > 1:
        for topology in ("complete", "ring"):
            with pytest.raises(ConfigError, match="process_group"):
                TreeState(topology, process_group=group)


def check_a_copy_of_the_state_of_a_subgroup_needs_its_group_again() -> None:
    """No group can be copied. A copy that fell back to the default group would average the wrong ranks, silently."""
    group, _ = dist.new_subgroups(2)
    state = copy.deepcopy(TreeState(process_group=group))
    with pytest.raises((ConfigError, RuntimeError), match="process_group"):
        assert_averages(state, group=group)
    state.process_group = group
    assert_averages(state, group=group)


def check_bad_graphs_and_nodes_are_refused_in_one_line() -> None:
    rated = [nx.cycle_graph(RANKS) for _ in range(4)]
    for graph, rate in zip(rated, (0, -1.0, float("nan"), "fast"), strict=True):
        nx.set_edge_attributes(graph, 1e9, "rate")
        graph.edges[0, 1]["rate"] = rate
    refusals = [
        ({"topology": nx.cycle_graph(RANKS, nx.DiGraph)}, "directed"),
        ({"topology": "directed_exponential"}, "directed"),
        ({"topology": "one_peer_exponential"}, "chang|directed"),
        ({"topology": [nx.path_graph(RANKS), nx.star_graph(RANKS - 1)]}, "chang"),
        ({"topology": nx.Graph([(0, 1), (2, 3)])}, "connected"),
        ({"topology": nx.path_graph(3)}, "3 nodes"),
        ({"topology": nx.path_graph(5)}, "5 nodes"),
        ({"topology": nx.Graph()}, "0 nodes"),
        ({"topology": nx.path_graph(RANKS), "ranks_per_node": 2}, "4 nodes"),
        ({"topology": "rign"}, "ring"),
        ({"topology": "missing.py"}, "missing.py"),
        ({"topology": {"name": "ring", "degre": 2}}, "degre"),
        ({"topology": 4}, "topology"),
        *(({"topology": graph}, "rate") for graph in rated),
        *(({"ranks_per_node": count}, "ranks_per_node") for count in (3, 8, 0, -1, 2.0, "hosts")),
    ]
    for arguments, words in refusals:
        with note(arguments), pytest.raises(ConfigError, match=words) as caught:
            TreeState(**arguments)
        assert "\n" not in str(caught.value), caught.value


def check_ranks_with_other_settings_all_get_one_error() -> None:
    slow = nx.cycle_graph(RANKS)
    nx.set_edge_attributes(slow, 1e9, "rate")
    slow.edges[0, 1]["rate"] = 1e6
    differences = [{"bits": 8}, {"topology": "path"}, {"topology": nx.cycle_graph([0, 2, 1, 3])}, {"topology": slow}]
    for difference in select_rows([*differences, {"ranks_per_node": 2}, {"topology": "auto"}], 2):
        with note(difference):
            state = TreeState(**({"topology": "ring"} | (difference if dist.get_rank() == 2 else {})))
            with pytest.raises((ConfigError, RuntimeError), match=r"on rank 2.*required: the same") as caught:
                assert_averages(state)
            messages = [None] * RANKS
            dist.all_gather_object(messages, str(caught.value))
            assert len(set(messages)) == 1
            assert "\n" not in str(caught.value), caught.value


def check_the_capture_of_a_cuda_graph_is_refused() -> None:
    """Its replays would draw the same signs in every step. `tests/accelerator` has a capture on GPUs."""
    for steps_before in range(2):
        average = build_average(draw([SHAPE]), TreeState())
        for _ in range(steps_before):
            average(draw([SHAPE]))
        capturing = patch.multiple(torch.cuda, is_initialized=lambda: True, is_current_stream_capturing=lambda: True)
        with capturing, pytest.raises((ConfigError, RuntimeError), match="capture of a CUDA graph"):
            average(draw([SHAPE]))


def count_threads_and_descriptors() -> tuple[int, int]:
    gc.collect()
    return threading.active_count(), len(os.listdir("/dev/fd"))


def check_dropped_states_leave_no_threads_or_descriptors() -> None:
    assert_averages(TreeState())
    before = count_threads_and_descriptors()
    for bits in select_rows((2, 4, 32)):
        assert_averages(TreeState(bits=bits))
    after = count_threads_and_descriptors()
    assert after == before, (before, after)


def check_a_state_from_before_the_group_and_the_nodes_of_init() -> None:
    dist.barrier()
    dist.destroy_process_group()
    state = TreeState("ring")
    refused = TreeState(nx.path_graph(5))
    decentral.init(timeout_s=60, ranks_per_node=2)
    assert list_used_edges(measure_traffic(state)) == {(0, 1), (2, 3), (0, 2), (1, 3)}
    assert list_used_edges(measure_traffic(TreeState(nx.path_graph(2)))) == {(0, 1), (2, 3), (0, 2), (1, 3)}
    assert list_used_edges(measure_traffic(TreeState(nx.path_graph(RANKS)))) == PATH
    assert list_used_edges(measure_traffic(TreeState("ring", ranks_per_node=1))) == RING
    with pytest.raises((ConfigError, RuntimeError), match="5 nodes"):
        assert_averages(refused)
    gc.collect()
    decentral.shutdown()
