"""Nodes of two ranks that each have the whole model, in the user's own loop."""

import time
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

import decentral
from decentral.algorithms.streaming.pace_choice import WARMUP_STEPS
from decentral.errors import ConfigError
from decentral.integrations.loop import api
from decentral.integrations.loop.job import get_session
from decentral.integrations.loop.session import Session
from decentral.runtime.multirank import share
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from tests.algorithms.contract.clocks import slow_down_links
from tests.algorithms.laws.methods import IN_OWN_LOOPS, build_wrap_arguments
from tests.integrations.trainers.ranks import run_python
from tests.runtime.multirank import unseen_passes
from tests.runtime.multirank.differing_methods import find_reason_to_differ
from tests.runtime.multirank.job import (
    NODES,
    RANKS,
    assert_equal_in_job,
    assert_equal_in_node,
    build_model,
    compute_loss,
    flatten,
    run_cases,
)

pytestmark = pytest.mark.processes
STEPS = 4
STREAMING = {"name": "streaming", "outer_momentum": "auto", "fragment": 8}
SCHEDULED = STREAMING | {"schedule": {"delay": 2, "fragments_per_step": 1}}
COMBINING_FIRST = {"name": "dsgd", "order": "combine-then-adapt"}
_RUN_NUMBERS = count(1 << 20)

Build = Callable[[nn.Module], torch.optim.Optimizer]


def build_sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.05)


def build_adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=0.02, weight_decay=0.01)


def build_muon(model: nn.Module) -> torch.optim.Optimizer:
    if not hasattr(torch.optim, "Muon"):  # it needs torch 2.9, and a skip would leave out all cases of the job
        return build_adam(model)
    return torch.optim.Muon([each for each in model.parameters() if each.dim() == 2], lr=0.02)


def step_on(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, ranks: range) -> None:
    """Take a step with the mean loss of some ranks of the job, by a closure, which some methods need."""

    def evaluate() -> Tensor:
        optimizer.zero_grad()
        loss = torch.stack([compute_loss(model, rank, step) for rank in ranks]).mean()
        loss.backward()
        return loss

    optimizer.step(evaluate)


def own_rank() -> range:
    return range(dist.get_rank(), dist.get_rank() + 1)


def train_node(arguments: dict[str, Any], build: Build = build_sgd, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Train as a node of two ranks, which begin with other weights, and assert their equality after each step."""
    model = build_model(seed=dist.get_rank()).to(dtype)
    model, optimizer = decentral.wrap(model, build(model), **arguments)
    for step in optimizer.steps(STEPS):
        step_on(model, optimizer, step, own_rank())
        assert_equal_in_node(flatten(model), (arguments, step))
    assert_equal_in_node(flatten(model), arguments)
    return model


def train_as_one_rank(arguments: dict[str, Any], build: Build = build_sgd) -> Tensor:
    """Return the weights of a node of one rank that has the samples of both; counterparts form such a job."""
    world = get_session().world
    session = Session(replace(world, ranks=NodeRanks(), node_groups=None, all_ranks=None), _RUN_NUMBERS)
    model = build_model()
    model, optimizer = session.wrap(model, build(model), **arguments)
    for step in range(STEPS):
        step_on(model, optimizer, step, world.node_ranks)
    session.close()
    return flatten(model)


def trains_with_every_method() -> None:
    refusals, compared = [], 0
    for name in IN_OWN_LOOPS:
        arguments = build_wrap_arguments(name, nodes=NODES)
        try:
            model = train_node(arguments)
        except ConfigError as error:
            refusals.append(str(error))
            continue
        found, method = flatten(model), api.list_wrapped(model)[0].replica.node.algorithm
        assert_equal_in_job(flatten(decentral.unwrap(model)), name)
        if not find_reason_to_differ(method):
            torch.testing.assert_close(found, train_as_one_rank(arguments), rtol=0, atol=1e-6, msg=name)
            compared += 1
    assert compared > 20
    assert all("needs whole parameters" in each or "must compute together" in each for each in refusals), refusals


def compare_with_nodes_of_one_rank(build: Build, *algorithms: Any) -> None:
    for algorithm in algorithms:
        model = train_node({"algorithm": algorithm}, build)
        expected = train_as_one_rank({"algorithm": algorithm}, build)
        tolerance = 1e-5 if build is build_adam else 2e-3  # Muon computes in bfloat16
        torch.testing.assert_close(flatten(model), expected, rtol=0, atol=tolerance)
        decentral.unwrap(model)


def loosens_the_clipping_of_the_nodes_gradient() -> None:
    model = nn.Linear(2, 1, bias=False)
    model, optimizer = decentral.wrap(
        model, build_sgd(model), algorithm={"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}
    )
    for expected in (1.0, 1.1):
        optimizer.zero_grad()
        model(torch.tensor([1.1, 5.0 * (-1) ** dist.get_rank()])).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        torch.testing.assert_close(model.weight.grad, torch.tensor([[expected, 0.0]]))
    decentral.unwrap(model)


def learns_what_nodes_of_one_rank_do() -> None:
    """Adam couples the decay with the weights, and Muon needs whole matrices, also with a gradient of several nodes."""
    compare_with_nodes_of_one_rank(build_adam, COMBINING_FIRST)
    compare_with_nodes_of_one_rank(build_muon, "gradient-tracking")


def learns_so_in_the_other_combinations() -> None:
    compare_with_nodes_of_one_rank(build_adam, "dsgd", "gradient-tracking", "none")
    compare_with_nodes_of_one_rank(build_muon, "dsgd", COMBINING_FIRST, "none")


def searches_lines_by_the_loss_of_the_node() -> None:
    def build(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.LBFGS(model.parameters(), max_iter=2, line_search_fn="strong_wolfe")

    model = train_node({"algorithm": "dsgd"}, build)
    torch.testing.assert_close(flatten(model), train_as_one_rank({"algorithm": "dsgd"}, build), rtol=0, atol=1e-2)
    decentral.unwrap(model)


def leaves_a_loop_between_forward_pass_and_step() -> None:
    """With ad-psgd, a rank sends before its gradient only if its last reply has arrived."""
    model = build_model()
    model, optimizer = decentral.wrap(model, build_sgd(model), algorithm="ad-psgd")
    for _ in range(3):
        for passes, step in enumerate(optimizer.steps(100)):
            loss = compute_loss(model, dist.get_rank(), step)
            if passes == 3:
                break
            loss.backward()
            optimizer.step()
        with decentral.evaluate_averaged(model):
            assert_equal_in_job(flatten(model))
    decentral.unwrap(model)


def ddp_averages_over_all_ranks() -> None:
    model, alone = train_node({"algorithm": "ddp"}), build_model()
    optimizer = build_sgd(alone)
    for step in range(STEPS):
        step_on(alone, optimizer, step, range(NODES * RANKS))
    torch.testing.assert_close(flatten(model), flatten(alone), rtol=0, atol=1e-6)
    decentral.unwrap(model)


def keeps_copies_equal_in_16_bits(algorithms: Iterable[Any] = (STREAMING, "allreduce")) -> None:
    for algorithm in algorithms:
        model = train_node({"algorithm": algorithm}, build_adam, torch.bfloat16)
        assert_equal_in_job(flatten(decentral.unwrap(model)), algorithm)


def keeps_them_equal_with_other_methods() -> None:
    keeps_copies_equal_in_16_bits([SCHEDULED, "dsgd"])


def streams_its_share_and_gathers_what_changed() -> None:
    """Nodes that begin apart, and take steps of length 0, meet at their mean."""
    mean = flatten(build_model()) + 0.5
    model = build_model()
    nn.utils.vector_to_parameters(flatten(model) + decentral.rank(), model.parameters())
    algorithm = STREAMING | {"outer_momentum": 0, "max_slowdown": 1, "window": 1}
    model, optimizer = decentral.wrap(model, build_sgd(model), algorithm=algorithm, synchronize=False)
    (wrapped,) = api.list_wrapped(model)
    with patch.object(share, "_join_spans", side_effect=share._join_spans) as join:
        for step in range(60):
            (0 * compute_loss(model, dist.get_rank(), step)).backward()
            dist.barrier()  # a node that stood still would copy the other
            optimizer.step()
            assert_equal_in_node(flatten(model), step)
    torch.testing.assert_close(flatten(model), mean, rtol=0, atol=1e-3)
    assert len(wrapped.replica.state.mixer.shadow.base) == (37, 38)[dist.get_rank() % RANKS]
    assert max(stop - start for call in join.call_args_list[-40:] for start, stop in call.args[0]) == 8
    decentral.unwrap(model)


def gathers_one_fragment_a_step_on_a_schedule() -> None:
    with patch.object(NodeRanks, "all_gather_", autospec=True, side_effect=NodeRanks.all_gather_) as gather:
        model = train_node({"algorithm": SCHEDULED})
    assert [tuple(call.args[1].shape) for call in gather.call_args_list] == [(RANKS, 8)] * (STEPS - 2)
    decentral.unwrap(model)


def chooses_one_pace_for_all_ranks() -> None:
    """Only the last rank of the job waits for its link, a second each time."""
    model = build_model()
    model, optimizer = decentral.wrap(
        model, build_adam(model), algorithm={"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}
    )
    (wrapped,) = api.list_wrapped(model)
    slow_down_links(wrapped.replica.node, wait_s=float(dist.get_rank() == NODES * RANKS - 1))
    for step in range(WARMUP_STEPS + 8):
        step_on(model, optimizer, step, own_rank())
        assert_equal_in_node(flatten(model), step)
    pace = torch.tensor([decentral.stats(model)[key] for key in ("pass_steps", "delay", "bits")])
    assert_equal_in_job(pace)
    assert pace[0] > 1
    decentral.unwrap(model)


def counts_the_bytes_of_the_node() -> None:
    model = train_node({"algorithm": "dsgd"})
    sent = torch.tensor(decentral.stats(model)["bytes_sent"])
    assert_equal_in_job(sent)
    assert 75 * 4 <= sent / STEPS < 75 * 4 + RANKS * 100  # each rank's frame has a header
    decentral.unwrap(model)


def accumulates_clips_and_leaves_parameters_unused() -> None:
    def train(model: nn.Module, optimizer: torch.optim.Optimizer, ranks: range) -> Tensor:
        for step in range(STEPS):
            optimizer.zero_grad()
            for micro in range(3):
                losses = [compute_loss(model[:3], rank, 10 * step + micro) for rank in ranks]
                losses = [loss + model[3].bias.sum() * (rank % 2) for rank, loss in zip(ranks, losses, strict=True)]
                torch.stack(losses).mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        return flatten(model)

    model, alone = (nn.Sequential(*build_model(), nn.Linear(2, 2)) for _ in range(2))
    found = train(*decentral.wrap(model, build_adam(model), algorithm="none"), own_rank())
    expected = train(alone, build_adam(alone), get_session().world.node_ranks)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    decentral.unwrap(model)


def skips_a_step_that_one_rank_skips() -> None:
    for algorithm in ("dsgd", "none", STREAMING):
        model = build_model()
        model, optimizer = decentral.wrap(model, build_adam(model), algorithm=algorithm)
        passes = 0
        for passes, step in enumerate(optimizer.steps(STEPS), 1):
            if passes == 2 and dist.get_rank() % RANKS == 1:
                continue
            step_on(model, optimizer, step, own_rank())
        assert_equal_in_node(flatten(model), algorithm)
        assert {int(state["step"]) for state in optimizer.state.values()} <= {passes - (passes > 1)}
        decentral.unwrap(model)


def follows_one_clock_within_the_node() -> None:
    for algorithm in ("dsgd", STREAMING):
        model = build_model()
        model, optimizer = decentral.wrap(model, build_sgd(model), algorithm=algorithm)
        time.sleep(0.05 * (dist.get_rank() % RANKS))
        for step in optimizer.steps(seconds=0.2):
            optimizer.param_groups[0]["lr"] = 0.05 * (1 - optimizer.progress)
            step_on(model, optimizer, step, own_rank())
            assert_equal_in_node(flatten(model), algorithm)
        decentral.unwrap(model)


def starts_anew_from_weights_in_one_share() -> None:
    """Only the last rank's share has the bias, so the other sees no change."""
    for algorithm in (STREAMING, {"name": "diloco", "every": 2}):
        model = train_node({"algorithm": algorithm})
        optimizer = api.list_wrapped(model)[0].optimizer
        model.load_state_dict({"2.bias": torch.full([3], 9.0)}, strict=False)
        for step in optimizer.steps(STEPS):
            step_on(model, optimizer, step, own_rank())
        assert_equal_in_node(flatten(model), algorithm)
        assert flatten(decentral.unwrap(model))[-3:].min() > 4


def resumes_exactly(dtype: torch.dtype = torch.bfloat16) -> None:
    model = train_node({"algorithm": SCHEDULED}, build_adam, dtype)
    optimizer = api.list_wrapped(model)[0].optimizer
    saved = deepcopy([model.state_dict(), optimizer.state_dict(), decentral.state_dict(optimizer)])
    dcp.save(dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=str(dtype))
    for step in range(STEPS, 2 * STEPS):
        step_on(model, optimizer, step, own_rank())
    for is_distributed in (False, True):
        other = build_model(7).to(dtype)
        other, resumed = decentral.wrap(other, build_adam(other), algorithm=SCHEDULED)
        if is_distributed:
            dcp.load(state := dict(zip("mo", get_state_dict(other, resumed), strict=True)), checkpoint_id=str(dtype))
            set_state_dict(other, resumed, model_state_dict=state["m"], optim_state_dict=state["o"])
        else:
            other.load_state_dict(saved[0])
            resumed.load_state_dict(deepcopy(saved[1]))
            decentral.load_state_dict(resumed, saved[2])
        for step in range(STEPS, 2 * STEPS):
            step_on(other, resumed, step, own_rank())
        assert torch.equal(flatten(other), flatten(model)), (dtype, is_distributed)
    with pytest.raises(ConfigError, match=r"found a checkpoint with rank 7; required: \d; load on each rank"):
        decentral.load_state_dict(resumed, saved[2] | {"rank": 7})


def resumes_exactly_in_32_bits() -> None:
    resumes_exactly(torch.float32)


def streams_the_copies_of_hsdp_in_shares() -> None:
    model = build_model(dist.get_rank())
    fully_shard(model, mesh=decentral.node_mesh(replicas=2))
    model, optimizer = decentral.wrap(model, build_sgd(model), algorithm=STREAMING)
    for step in optimizer.steps(2 * STEPS):
        step_on(model, optimizer, step, own_rank())
        assert_equal_in_node(flatten(model), step)
    (wrapped,) = api.list_wrapped(model)
    assert abs(len(wrapped.model.x) * wrapped.world.ranks.size - 75) < 12
    assert_equal_in_job(flatten(decentral.unwrap(model)))


def counts_a_reset_once(*, is_sharded: bool = False) -> None:
    """The first matrix lies in the shares of both ranks."""
    model = build_model()
    if is_sharded:
        fully_shard(model, mesh=decentral.node_mesh())
    algorithm = SCHEDULED | {"fragment": 13}
    _, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=1e-7), algorithm=algorithm)
    for step in optimizer.steps(9):
        if step == 2:
            next(model.parameters()).data.zero_()
        step_on(model, optimizer, step, own_rank())
    assert flatten(model)[:40].abs().max() < 1e-3
    decentral.unwrap(model)


def counts_a_reset_of_shards_once() -> None:
    counts_a_reset_once(is_sharded=True)


def names_mistakes() -> None:
    model = build_model()
    model, optimizer = decentral.wrap(model, build_sgd(model))
    warns = pytest.warns(UserWarning, match="the ranks of node 0 computed the same first gradient")
    with warns if dist.get_rank() == 0 else nullcontext():
        step_on(model, optimizer, 0, range(decentral.rank(), decentral.rank() + 1))
    places = r"found rank 0 of node \d in decentral.evaluate_averaged, and its rank 1 in a step; all ranks of a node"
    with pytest.raises(ConfigError, match=places):
        compute_loss(model, 0, 1) if dist.get_rank() % RANKS else decentral.unwrap(model)
    other = nn.Linear(2, 2 + dist.get_rank() % RANKS)
    with pytest.raises(ConfigError, match=r"the ranks of node \d wrap different models"):
        decentral.wrap(other, build_sgd(other))
    with pytest.raises(ConfigError, match="found replicas=3; required: a divisor of the node's 2 ranks"):
        decentral.node_mesh(replicas=3)


CASES = (
    learns_what_nodes_of_one_rank_do,
    searches_lines_by_the_loss_of_the_node,
    leaves_a_loop_between_forward_pass_and_step,
    ddp_averages_over_all_ranks,
    keeps_copies_equal_in_16_bits,
    streams_its_share_and_gathers_what_changed,
    gathers_one_fragment_a_step_on_a_schedule,
    chooses_one_pace_for_all_ranks,
    counts_the_bytes_of_the_node,
    accumulates_clips_and_leaves_parameters_unused,
    loosens_the_clipping_of_the_nodes_gradient,
    skips_a_step_that_one_rank_skips,
    follows_one_clock_within_the_node,
    starts_anew_from_weights_in_one_share,
    resumes_exactly,
    streams_the_copies_of_hsdp_in_shares,
    counts_a_reset_once,
    *unseen_passes.CASES,
    names_mistakes,
)
LONG_CASES = (
    trains_with_every_method,
    learns_so_in_the_other_combinations,
    keeps_them_equal_with_other_methods,
    resumes_exactly_in_32_bits,
    counts_a_reset_of_shards_once,
    *unseen_passes.LONG_CASES,
)


def test_a_loop_on_nodes_of_two_ranks(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", __name__, *(case.__name__ for case in CASES))


@pytest.mark.long
def test_every_method_has_the_numbers_of_one_rank_or_is_refused(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", __name__, *(case.__name__ for case in LONG_CASES))


if __name__ == "__main__":
    run_cases((*CASES, *LONG_CASES))
