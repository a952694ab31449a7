"""Wrapped loops on two nodes of two ranks, with MPI between the nodes; `test_mpi` starts them."""

import torch

import decentral
from decentral.integrations.loop.job import get_session
from tests.runtime.multirank.job import NODES, RANKS, assert_equal_in_job, build_model, compute_loss, flatten

STEPS = 3


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, ranks: range) -> None:
    for step in range(STEPS):
        optimizer.zero_grad()
        (sum(compute_loss(model, rank, step) for rank in ranks) / len(ranks)).backward()
        optimizer.step()


def check_wrapped_loops() -> None:
    """Two nodes that average after each step are one model that sees the samples of all ranks."""
    expected = build_model()
    train(expected, torch.optim.SGD(expected.parameters(), lr=0.1), range(NODES * RANKS))
    rank = torch.distributed.get_rank()
    streams = {"name": "streaming", "schedule": {"pass_steps": 1, "bits": 8}, "outer_momentum": 0}
    for algorithm, tolerance in (("dsgd", 1e-6), ("allreduce", 1e-6), (streams | {"keep_optimizer": True}, 1e-3)):
        model = build_model()
        model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm=algorithm)
        train(model, optimizer, range(rank, rank + 1))
        assert get_session().find_wrapped(model).driver.transports == {"MPI"}, algorithm
        weights = flatten(decentral.unwrap(model))
        assert (weights - flatten(expected)).abs().max() < tolerance, algorithm
        assert_equal_in_job(weights)


if __name__ == "__main__":
    decentral.init("mpi", timeout_s=60, ranks_per_node=RANKS)
    check_wrapped_loops()
    decentral.shutdown()
