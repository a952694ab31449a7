"""The code below 1 bit on simulated nodes, against the exact mean and against PowerSGD in NumPy."""

from collections.abc import Sequence
from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.compression.trees import factor_average, factors
from decentral.compression.trees.factors import choose_rank
from decentral.compression.trees.masks import Masks, Weights
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.compression.trees.plan import BucketPlan, count_bytes_sent
from decentral.topology.trees.graphs import read_graphs
from decentral.topology.trees.hops import plan_byte_hops
from decentral.topology.trees.routes import Routes
from tests.compression.trees.stages import run_stages

CPU = torch.device("cpu")
NODES = 3
MATRIX = Matrix(96, 160)


class Nodes:
    """Nodes on a path that average one bucket."""

    def __init__(self, bits: float, matrices: Sequence[Matrix] = (MATRIX,)) -> None:
        packing = read_graphs([nx.path_graph(NODES)], NODES, warns=False).packing
        self.matrices = matrices
        self.plans = [BucketPlan(matrices, packing, node, bits, NODES, CPU) for node in range(NODES)]
        self.memories = [TreeMemory() for _ in range(NODES)]
        self.weights = [torch.ones(matrix.size) for matrix in matrices]

    def average(self, gradients: Tensor, *, is_applied: bool = True) -> Tensor:
        """Return the mean that all nodes get of `gradients: (nodes, ...)`."""
        means = gradients.clone()
        weights = [Weights(number, 0, True, values.clone) for number, values in enumerate(self.weights)]
        stages = []
        for bucket, memory, mean in zip(self.plans, self.memories, means, strict=True):
            begin = bucket.prepare(range(len(weights)), weights, memory, memory.begin_step(CPU), Masks())
            stages.append(begin(mean.view(-1), None).list_stages())
        run_stages(stages)
        for values in self.weights if is_applied else ():
            values[-1:] += 1
        assert (means.view(torch.int32) == means[0].view(torch.int32)).all()
        return means[0]

    @property
    def owed(self) -> Tensor:
        """The mean of the nodes' errors of the first matrix."""
        return torch.stack([memory.errors[0][: MATRIX.size] for memory in self.memories]).mean(0).view(MATRIX)


def draw(step: int, shape: Sequence[int] = MATRIX) -> Tensor:
    return torch.randn(NODES, *shape, generator=torch.Generator().manual_seed(step))


def draw_with_spectrum(step: int) -> Tensor:
    """Return gradients whose singular values fall, as real ones do."""
    return draw(step) * 0.9 ** torch.arange(MATRIX.rows)[:, None]


def measure_error(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm())


@pytest.mark.parametrize("bits", [0.1, 0.5, 0.999])
def test_what_the_nodes_get_and_what_they_owe_add_up_to_their_gradients(bits: float) -> None:
    nodes = Nodes(bits)
    gradients = [draw(step) + 5 * draw(99) for step in range(8)]
    received = sum(map(nodes.average, gradients))
    assert measure_error(received + nodes.owed, sum(gradients).mean(0)) < 1e-5
    assert received.norm() > 0.15 * nodes.owed.norm()


def test_it_owes_as_little_as_powersgd_of_the_same_rank_with_exact_factors() -> None:
    nodes = Nodes(0.9)
    owed = np.zeros(MATRIX)
    right = np.random.default_rng(0).normal(size=(MATRIX.columns, choose_rank(MATRIX, 0.9)))
    for step in range(20):
        nodes.average(draw_with_spectrum(step))
        owed += draw_with_spectrum(step).mean(0).numpy()
        left = np.linalg.qr(owed @ right)[0]
        right = owed.T @ left
        owed -= left @ right.T
    assert nodes.owed.norm() == pytest.approx(np.linalg.norm(owed), rel=0.15)


def test_a_gradient_of_low_rank_arrives_in_its_step_also_after_a_step_of_zeros() -> None:
    nodes = Nodes(0.9)
    assert not nodes.average(torch.zeros(NODES, *MATRIX)).any()
    gradients = draw(0, (MATRIX.rows, 2)) @ draw(1, (2, MATRIX.columns))[0]
    assert measure_error(nodes.average(gradients), gradients.mean(0)) < 0.3


def test_rows_and_columns_that_never_had_a_gradient_get_zero_also_if_fewer_than_the_rank_had_one() -> None:
    nodes = Nodes(0.9)
    is_used = torch.zeros(MATRIX, dtype=torch.bool)
    for step, rows in enumerate(([40], [41, 7], range(50, 90))):
        is_used[rows, 3::2] = True
        mean = nodes.average(draw(step) * is_used)
        assert not mean[~is_used].any()
        assert mean[is_used].bool().float().mean() > 0.9


def test_small_rows_and_columns_get_errors_of_about_their_own_size() -> None:
    """Adam would magnify the error that the large elements of their blocks give them."""
    nodes = Nodes(0.9)
    scales = torch.ones(MATRIX)
    scales[1::5] *= 1e-4
    scales[:, 2::7] *= 1e-4
    gradients = (draw(0, (MATRIX.rows, 1)) @ draw(1, (1, MATRIX.columns))[0]) * scales
    mean = nodes.average(gradients) / scales
    exact = gradients.mean(0) / scales
    assert measure_error(mean[:, 2::7][::5], exact[:, 2::7][::5]) < 1
    assert mean[1::5].norm() < 10 * exact[1::5].norm()


def test_a_tall_matrix_gets_the_transposed_mean_of_a_wide_one() -> None:
    wide = Nodes(0.5)
    tall = Nodes(0.5, [Matrix(MATRIX.columns, MATRIX.rows)])
    for step in range(2):
        assert measure_error(tall.average(draw(step).mT.contiguous()).T, wide.average(draw(step))) < 0.05


@pytest.mark.parametrize("graph", [nx.complete_graph(4), nx.cycle_graph(5), nx.star_graph(4)], ids=str)
def test_a_bucket_takes_no_more_messages_than_one_exchange_for_each_factor(graph: nx.Graph) -> None:
    """If norms had exchanges of their own, their headers would take a fifth of a slow link."""
    packing = read_graphs([graph], len(graph), warns=False).packing
    matrices = (Matrix(256, 256), Matrix(256, 1))
    memory = TreeMemory()
    weights = [Weights(number, 0, True, torch.ones(matrix.size).clone) for number, matrix in enumerate(matrices)]
    begin = BucketPlan(matrices, packing, 0, 0.5, len(graph), CPU).prepare(
        range(2), weights, memory, memory.begin_step(CPU), Masks()
    )
    sends = sum(len(stage.sends) for stage in begin(torch.ones(257 * 256), None).list_stages())
    assert 0 < sends <= 2 * sum(len(hop.sends) for hop in plan_byte_hops(packing, 0, 2000)[0])


def test_a_matrix_that_no_node_uses_gets_zero_at_once() -> None:
    nodes = Nodes(0.5)
    nodes.average(draw(0))
    assert not nodes.average(torch.zeros(NODES, *MATRIX)).any()


@pytest.mark.parametrize("length", [1, 3])
def test_each_step_of_a_spike_leaves_at_most_an_ordinary_gradient_behind(length: int) -> None:
    nodes = Nodes(0.5)
    for step in range(length):
        nodes.average(draw(step) * torch.tensor([1, 1e6, 1])[:, None, None])
    gradients = draw(9)
    owed = nodes.average(gradients) + nodes.owed - gradients.mean(0)
    assert 0 < owed.norm() < length * gradients[0].norm()


def test_a_pass_after_which_no_weight_has_changed_leaves_nothing_behind() -> None:
    nodes = Nodes(0.5)
    nodes.average(draw(0), is_applied=False)
    assert measure_error(nodes.average(draw(1)) + nodes.owed, draw(1).mean(0)) < 1e-5


@pytest.mark.parametrize("value", [torch.inf, torch.nan])
def test_an_overflow_in_any_parameter_is_seen_and_then_forgotten(value: float) -> None:
    matrices = (MATRIX, MATRIX, Matrix(70, 1))
    size = sum(matrix.size for matrix in matrices)
    for place in (0, MATRIX.size, size - 1):
        nodes = Nodes(0.5, matrices)
        gradients = draw(0, [size])
        gradients[2, place] = value
        assert not nodes.average(gradients)[place].isfinite()
        gradients = draw(1, [size])
        mean = nodes.average(gradients)
        assert mean.isfinite().all()
        assert measure_error(mean[: MATRIX.size] + nodes.owed.view(-1), gradients.mean(0)[: MATRIX.size]) < 1e-5


def test_the_rounding_of_unequal_processors_does_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gradients have a lower rank than the factors, where a QR decomposition would complete them by chance."""
    exact = factors.orthonormalize
    generator = torch.Generator().manual_seed(0)

    def round_differently(*arguments: Tensor) -> Tensor:
        result = exact(*arguments)
        return result * (1 + 1e-6 * torch.randn(result.shape, generator=generator))

    monkeypatch.setattr(factors, "orthonormalize", round_differently)
    nodes = Nodes(0.9)
    for step in range(25):
        means = draw(step) * (torch.arange(MATRIX.rows) < (3 if step < 5 else 99))[:, None]
        weights = [Weights(0, 0, True, (nodes.weights[0] + step).clone)]
        averages = [
            bucket.prepare([0], weights, memory, memory.begin_step(CPU), Masks())(mean.view(-1), None)
            for bucket, memory, mean in zip(nodes.plans, nodes.memories, means, strict=True)
        ]
        run_stages([average.list_stages() for average in averages])
        assert 0 < measure_error(means[1], means[0]) < 3e-6


def test_matrices_of_one_shape_give_the_same_in_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU computes them so."""
    matrices = (MATRIX, Matrix(9, 1), Matrix(50, 60), MATRIX, Matrix(0, 1), Matrix(50, 60))
    single = Nodes(0.5, matrices)
    in_batches = partial(factors.group_matrices, is_batched=True)
    monkeypatch.setattr(factor_average, "group_matrices", lambda *given, **_: in_batches(*given))
    batched = Nodes(0.5, matrices)
    for step in range(2):
        gradients = draw(step, [sum(matrix.size for matrix in matrices)])
        assert measure_error(batched.average(gradients), single.average(gradients)) < 0.05


@pytest.mark.parametrize("matrix", [Matrix(768, 1), Matrix(768, 2), Matrix(9, 300), MATRIX], ids=str)
def test_errors_follow_their_parameters_into_other_batches_and_to_other_bits(matrix: Matrix) -> None:
    """DDP's second step has other buckets, and `auto` may change the bits. A long vector has the full rank of 1."""
    rank = choose_rank(matrix, 0.5)
    memory = TreeMemory()
    kept = memory.join_errors([0, 1], [matrix] * 2, CPU, rank).normal_().view(2, -1).clone()
    assert kept.shape[1] > matrix.size
    assert torch.equal(memory.join_errors([1, 0], [matrix] * 2, CPU, rank).view(2, -1), kept.flip(0))
    assert torch.equal(memory.join_errors([0, 1], [matrix] * 2, CPU).view(2, -1), kept[:, : matrix.size])


@pytest.mark.parametrize("bits", [0.1, 0.25, 0.5, 0.999])
@pytest.mark.parametrize("width", [256, 300, 1024])
def test_a_step_sends_about_the_bits_asked_for(bits: float, width: int) -> None:
    """Of two nodes, each sends as much as one message for the whole bucket."""
    linear = [Matrix(width, width), Matrix(width, 1)]
    block = [Matrix(rows * width, columns * width) for rows, columns in ((3, 1), (1, 1), (4, 1), (1, 4))]
    block += [Matrix(rows * width, 1) for rows in (3, 1, 4, 1, 1, 1, 1, 1)]
    for matrices in (linear, block):
        sent = count_bytes_sent(matrices, Routes.of_complete_graph(2).packing, 0, bits)
        assert -0.02 < 8 * sent / sum(matrix.size for matrix in matrices) - bits < 0.1


def test_a_node_keeps_at_most_five_bytes_a_parameter() -> None:
    for matrix in (Matrix(8, 5000), Matrix(5000, 8), Matrix(256, 256), Matrix(60, 4000), Matrix(5, 300)):
        nodes = Nodes(0.999, [matrix])
        nodes.average(draw(0, matrix))
        assert sum(error.nbytes for error in nodes.memories[0].errors.values()) <= 5 * matrix.size


@pytest.mark.parametrize(("saved_bits", "bits"), [(1, 0.9), (0.3, 0.9), (0.9, 0.3)])
def test_errors_that_were_kept_for_other_bits_are_still_owed(saved_bits: float, bits: float) -> None:
    saved = Nodes(saved_bits)
    saved.average(draw(0))
    owed = saved.owed
    nodes = Nodes(bits)
    nodes.memories = saved.memories
    assert measure_error(nodes.average(draw(1)) + nodes.owed, owed + draw(1).mean(0)) < 1e-5
