"""All nodes cut a large vector alike, whatever their own devices are."""

from contextlib import closing
from dataclasses import replace

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.peer import Mix
from decentral.runtime import pieces
from decentral.runtime.averaged_model import average_vectors
from decentral.runtime.launch.world import World
from decentral.runtime.merge import merge_models, merging
from decentral.runtime.transport.frames import HEADER_BYTES
from decentral.topology.mixing import Row
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.transport.groups.linked_pairs import link

SIZE = 1 << 12


@pytest.mark.parametrize(("devices", "count"), [(("cpu", "xpu"), 4), (("xpu", "cpu"), 4), (("xpu", "mps"), 2)])
def test_nodes_with_different_devices_cut_alike(
    devices: tuple[str, str], count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "LARGE_BYTES", SIZE)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 4 * SIZE // 4)
    monkeypatch.setattr(pieces, "GPU_PIECE_BYTES", 4 * SIZE // 2)
    monkeypatch.setattr(merging, "_MAX_PIECE_SHARE", 1)
    models = torch.rand(2, SIZE, generator=torch.Generator().manual_seed(0))

    def work(world: World) -> list[Tensor]:
        node = world.rank
        x = models[node].clone()
        with closing(link(replace(world, compute_device=torch.device(devices[node])), nx.path_graph(2))) as driver:
            means = [average_vectors(driver, {node: x}), merge_models(driver, {node: x}, None, ()).model]
            driver.answer(Mix(x, Row(node, {0: 0.5, 1: 0.5}, (1 - node,))))
            assert driver.bytes_sent[node] == x.nbytes + count * HEADER_BYTES
        return [*means, x]

    for means in on_ranks(2, work):
        assert (torch.stack(means) - models.mean(0)).abs().max() < 1e-4


def test_the_sums_of_a_merge_grow_with_the_model_only_on_a_gpu() -> None:
    model_bytes = (1 << 20, 1 << 31, 1 << 35)
    assert [merging._choose_piece_bytes(nbytes, "cuda") >> 20 for nbytes in model_bytes] == [2, 32, 64]
    assert [merging._choose_piece_bytes(nbytes, "cpu") >> 20 for nbytes in model_bytes] == [2, 2, 2]


def test_only_a_very_large_vector_in_main_memory_is_mixed_in_longer_pieces() -> None:
    for size, device_type, count in ((25_000_000, "cpu", 48), (124_000_000, "cpu", 34), (124_000_000, "cuda", 8)):
        x = torch.empty(size, device="meta")
        assert len(pieces.split_large(x, device_type, pieces.count_joined(x.nbytes, device_type))) == count
