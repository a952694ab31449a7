"""All nodes cut a large vector as node 0's device wants it, whatever their own devices are."""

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
from tests.contract.ranks import on_ranks
from tests.transport.groups.test_graph_group import link

SIZE = 1 << 12


@pytest.mark.parametrize(("devices", "count"), [(("cpu", "xpu"), 4), (("xpu", "cpu"), 2)])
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
        torch.testing.assert_close(means, [models.mean(0)] * 3, rtol=0, atol=1e-4)
