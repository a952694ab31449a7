"""Mixing all nodes at once gives the bits of each node's own weighted sum."""

import pytest
import torch

import decentral
from decentral.interface.peer import Mix, weighted_sum
from decentral.primitives import weighted_sum as sums
from decentral.runtime.drivers.joint_mixing import JointMixing
from decentral.runtime.drivers.stacks import allocate_rows
from tests.support.combinations import for_each


@pytest.mark.parametrize("is_compiled", [True, False])
@for_each(graph=["star", "complete", "directed_exponential"], dtype=[torch.float32, torch.float64], in_rows=[0, 1])
def test_the_bits_are_those_of_separate_sums(
    graph: str, dtype: torch.dtype, in_rows: bool, is_compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    topology = decentral.Graph(graph, nodes=7).topology
    before = torch.randn(7, 37, dtype=dtype, generator=torch.Generator().manual_seed(0))
    rows = [topology.row(node) for node in range(7)]
    sums.warm_up(dtype)
    expected = [weighted_sum(row.weights, dict(enumerate(before)), torch.empty_like(before[0])) for row in rows]
    vectors = allocate_rows(7, before[0]) if in_rows else [torch.empty_like(x) for x in before]
    versions = [vector.copy_(x)._version for vector, x in zip(vectors, before, strict=True)]
    with monkeypatch.context() as patched:
        if not is_compiled:  # as on a GPU
            patched.setattr(sums, "_is_warm", False)
        assert JointMixing().mix_({node: Mix(vectors[node], rows[node]) for node in reversed(range(7))})
    assert torch.equal(torch.stack(vectors), torch.stack(expected))
    assert all(vector._version > version for vector, version in zip(vectors, versions, strict=True))


def test_nodes_with_a_neighbor_elsewhere_are_left_to_their_exchanges() -> None:
    ring = decentral.Graph("ring", nodes=4).topology
    vectors = [torch.full((3,), float(node)) for node in range(3)]
    assert not JointMixing().mix_({node: Mix(vectors[node], ring.row(node)) for node in range(3)})
    assert [vector[0] for vector in vectors] == [0, 1, 2]
