"""dp-accounting and Opacus as oracles of epsilon and of clipping; `make test-release` installs them."""

import pytest
import torch
from torch import nn

from decentral.algorithms.private.accountant import Adjacency, Release, compute_epsilon
from decentral.algorithms.private.clipped_sum import ClippedSum
from decentral.data.dataset import half_mean_squared_error
from decentral.experiment.tasks.objective import flat_parameters
from tests.algorithms.private.objectives import SOURCE, build_objective

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]
DELTA = 1e-5
settings = pytest.mark.parametrize(("rate", "noise", "rounds"), [(0.01, 1.0, 1000), (0.2, 4.0, 100), (1.0, 20.0, 50)])


@settings
def test_epsilon_is_that_of_opacus(rate: float, noise: float, rounds: int) -> None:
    accountant = pytest.importorskip("opacus.accountants").RDPAccountant()
    accountant.history = [(noise, rate, rounds)]
    ours = compute_epsilon({Release(rate, noise): rounds}, DELTA, "remove")
    assert ours == pytest.approx(accountant.get_epsilon(DELTA), rel=0.01)


@settings
@pytest.mark.parametrize("adjacency", ["remove", "replace"])
def test_epsilon_bounds_that_of_the_privacy_loss_distribution(
    rate: float, noise: float, rounds: int, adjacency: Adjacency
) -> None:
    dp = pytest.importorskip("dp_accounting")
    relations = {"remove": dp.NeighboringRelation.ADD_OR_REMOVE_ONE, "replace": dp.NeighboringRelation.REPLACE_ONE}
    accountant = dp.pld.PLDAccountant(relations[adjacency])
    tight = accountant.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), rounds).get_epsilon(DELTA)
    assert tight <= compute_epsilon({Release(rate, noise): rounds}, DELTA, adjacency) <= 1.25 * tight


def test_clipped_gradients_are_those_of_opacus() -> None:
    opacus = pytest.importorskip("opacus")
    torch.manual_seed(0)
    inputs, targets = torch.randn(12, 1, 6, 6).double(), torch.randn(12).double()
    model = nn.Sequential(nn.Conv2d(1, 3, 3), nn.Tanh(), nn.Flatten(), nn.Linear(48, 1))
    objective = build_objective(inputs, targets, model)
    ours = ClippedSum(flat_parameters(model), 1.5, 1.0, SOURCE).compute(objective)
    private = opacus.GradSampleModule(model)
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(model.parameters()), noise_multiplier=0, max_grad_norm=1.5, expected_batch_size=12
    )
    optimizer.zero_grad()
    torch.autograd.backward(half_mean_squared_error(private(inputs), targets))
    optimizer.pre_step()
    theirs = 12 * torch.cat([parameter.grad.flatten() for parameter in model.parameters()])
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-5)  # Opacus adds 1e-6 to each norm
