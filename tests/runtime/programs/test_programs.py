"""Programs on simulated nodes, against products with the mixing matrix."""

import asyncio
from collections import OrderedDict
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import Tensor

import decentral
from decentral import ConfigError, ProgramPeer, run_program
from decentral.config.registry import COMPRESSORS
from tests.runtime.programs.starts import NODES, START

ONE_WAY = {"name": nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)]), "weights": "column-stochastic"}
GRAPHS = {"ring": "ring", "star": "star", "changing": "one_peer_exponential", "one way": ONE_WAY}


def read_matrices(topology: Any, turns: int) -> list[Tensor]:
    options = dict(topology) if isinstance(topology, dict) else {"name": topology}
    graph = decentral.Graph(options.pop("name"), nodes=NODES, **options)
    return [torch.from_numpy(np.array(graph.matrix(turn))) for turn in range(turns)]


def multiply(matrix: Tensor, values: Tensor) -> Tensor:
    return torch.einsum("ij,j...->i...", matrix, values)


@pytest.mark.parametrize("graph", GRAPHS)
def test_mixing_multiplies_by_the_matrix_of_each_names_own_turn(graph: str) -> None:
    async def program(peer: ProgramPeer) -> Any:
        x, nested = START[peer.node], {"a": [START[peer.node, 0], START[peer.node, 1, 1].float()]}
        for _ in range(3):
            x, nested = await peer.mix(x, "x"), await peer.mix(nested, "nested")
        return x, nested

    expected = START
    for matrix in read_matrices(GRAPHS[graph], 3):
        expected = multiply(matrix, expected)
    for (x, nested), right in zip(run_program(program, GRAPHS[graph], nodes=NODES).results, expected, strict=True):
        torch.testing.assert_close(x, right, rtol=0, atol=1e-14)
        torch.testing.assert_close(nested, {"a": [right[0], right[1, 1].float()]})


@pytest.mark.parametrize("graph", GRAPHS)
def test_an_exchange_brings_the_values_of_the_sources_as_they_were_at_its_start(graph: str) -> None:
    async def program(peer: ProgramPeer) -> Any:
        value = OrderedDict(number=torch.tensor(peer.node), flags=torch.tensor([peer.node == 1]), none=torch.zeros(0))
        first, second = await peer.start_exchange(value), await peer.start_exchange(value)
        value["number"].fill_(-1)
        return [{j: sent["number"].item() for j, sent in (await call.wait()).items()} for call in (second, first)]

    results = run_program(program, GRAPHS[graph], nodes=NODES).results
    for node, received in enumerate(results):
        rows = [matrix[node] for matrix in reversed(read_matrices(GRAPHS[graph], 2))]
        assert received == [{j: j for j in range(NODES) if j != node and row[j]} for row in rows]


@pytest.mark.long_except("changing", "one way")
@pytest.mark.parametrize("graph", GRAPHS)
def test_agreement_gathering_and_tracking_find_the_mean(graph: str) -> None:
    async def program(peer: ProgramPeer) -> Any:
        for step in range(90 if graph == "star" else 40):  # a star mixes slowly
            peer.record(tracked=await peer.track(START[peer.node] * min(step, 5) / 5))
        return await peer.agree(START[peer.node]), torch.stack(await peer.gather(START[peer.node]))

    run = run_program(program, GRAPHS[graph], nodes=NODES)
    for (mean, table), records in zip(run.results, run.records, strict=True):
        assert (mean - START.mean(0)).abs().max() <= 1e-12 * START.abs().max()
        assert torch.equal(table, START)
        torch.testing.assert_close(records["tracked"][-1], START.mean(0), rtol=0, atol=1e-8)
    if graph != "one way":
        torch.testing.assert_close(run.stack("tracked")[:, 2].mean(0), START.mean(0) * 0.4, rtol=0, atol=1e-14)


CONTRACTIVE_FORMS: dict[str, dict[str, Any]] = {
    "top-k": {"fraction": 0.5},
    "block-top-k": {"block": 4, "keep": 2},
    "threshold": {"fraction": 0.5},
    **{name: {"fraction": 0.5, "unbiased": False} for name in ("random-k", "sketch")},
    "qsgd": {"unbiased": False},
}


@pytest.mark.long_except("sign")
@pytest.mark.parametrize("name", [name for name in COMPRESSORS if name != "none"])
def test_every_compressor_keeps_the_mean_and_converges(name: str) -> None:
    async def program(peer: ProgramPeer) -> Any:
        x = START[peer.node]
        for _ in range(150):
            x, copies = await peer.mix(x), await peer.exchange(START[peer.node])
        return x, copies

    options = {"compression": {"name": name, **CONTRACTIVE_FORMS.get(name, {})}}
    results = run_program(program, nodes=NODES, **options).results
    models = torch.stack([x for x, _ in results])
    torch.testing.assert_close(models.mean(0), START.mean(0), rtol=0, atol=1e-6)
    assert (models - START.mean(0)).abs().max() < 0.02
    assert all((copy - START[j]).abs().max() < 0.02 for _, copies in results for j, copy in copies.items())


def test_compressed_exchanges_on_links_that_change_direction_are_smaller_and_converge() -> None:
    values = torch.randn(NODES, 2000, generator=torch.Generator().manual_seed(0))

    async def program(peer: ProgramPeer) -> Any:
        calls = [await peer.start_exchange(values[peer.node]) for _ in range(12)]
        return await calls[-1].wait()

    exact, signs = (run_program(program, GRAPHS["changing"], nodes=NODES, compression=c) for c in ("none", "int8"))
    assert signs.bytes_sent[0] < exact.bytes_sent[0] / 3
    torch.testing.assert_close(signs.results, exact.results, rtol=0, atol=1e-5)


def test_nodes_have_their_own_global_generator_and_gradient_mode() -> None:
    async def program(peer: ProgramPeer) -> Any:
        with torch.no_grad():
            await peer.mix(torch.rand(peer.node + 1).sum())
        common = torch.rand((), generator=peer.generator("mask", common=True))
        return torch.rand(()).item(), common.item(), torch.is_grad_enabled()

    before = torch.get_rng_state()
    runs = [run_program(program, nodes=nodes, seed=seed).results for nodes, seed in ((4, 0), (3, 0), (4, 1))]
    own, common, modes = zip(*runs[0], strict=True)
    assert (len({*own}), len({*common}), {*modes}) == (4, 1, {True})
    assert runs[0][:3] == runs[1] != runs[2][:3]
    assert torch.equal(torch.get_rng_state(), before)
    assert torch.is_grad_enabled()


async def mix_zeros(peer: ProgramPeer) -> Tensor:
    return await peer.mix(torch.zeros(3))


async def end_early(peer: ProgramPeer) -> None:
    for _ in range(peer.node + 1):
        await mix_zeros(peer)


async def record_two_shapes(peer: ProgramPeer) -> None:
    peer.record(x=1.0)
    peer.record(x=torch.zeros(2))


async def return_module(peer: ProgramPeer) -> Any:
    return [torch.nn.ReLU()]


MISTAKES = {
    r"node 0 calls mix of float32 \(3,\), and node 1 mix of float32 \(4,\)": lambda p: p.mix(torch.zeros(3 + p.node)),
    r"calls agree .* \['a'\] float32 \(\), and node 1 .* \['b'\]": lambda p: p.agree({"abcd"[p.node]: torch.zeros(())}),
    "calls mix of .*, and node 1 exchange of": lambda p: (p.exchange if p.node else p.mix)(torch.zeros(1)),
    r"found a float at \[1\]; required: a dense tensor": lambda p: p.mix([torch.zeros(1), 2.0]),
    "found a list; required: a dense tensor": lambda p: p.mix([]),
    r"torch.int64 at \['n'\]; averaging and compression need floating-point tensors": lambda p: p.mix(
        {"n": torch.tensor(1)}
    ),
    "the program of node 0 has returned, but that of node 1 still": end_early,
    "define it with `async def`": lambda p: 3,
    r"shape \(2,\) after \(\) in the record 'x'": record_two_shapes,
    "found a ReLU in the result": return_module,
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_in_a_program_gets_one_line(message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        run_program(MISTAKES[message], nodes=NODES)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"nodes": None}, "found nodes=None; required: the number of nodes"),
        ({"topology": "rnig"}, "did you mean 'ring'"),
        ({"topology": "auto"}, "a plan of streams"),
        ({"compression": "sing"}, r"^compression.*sign"),
        ({"topology": ONE_WAY, "compression": "bf16"}, "is column-stochastic, and mixing with bf16 needs"),
    ],
)
def test_a_wrong_argument_gets_one_line(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        run_program(mix_zeros, **{"nodes": NODES} | arguments)


def test_a_program_awaits_only_its_peer() -> None:
    with pytest.raises(TypeError, match="awaited an asyncio call"):
        run_program(lambda _: asyncio.sleep(1), nx.path_graph(2))
