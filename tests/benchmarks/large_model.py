"""How many steps a pass of `streaming` over a large model takes where no link is the limit.

    torchrun --master-port 29500 --nproc-per-node 2 -m tests.benchmarks.large_model [PARAMETERS] [BUDGET]

A step sleeps, as if a GPU computed, and then applies SGD. docs/results/streaming.md has the table.
"""

import sys
from time import monotonic, sleep

import torch

import decentral
from decentral.integrations.loop.api import list_wrapped
from decentral.integrations.loop.optimizer import GossipOptimizer

STEP_S = 0.3
WARM_UP_STEPS = 20
MEASURED_STEPS = 60
LAYERS = 32
WIDTH = 1024


def build_model(parameters: int) -> torch.nn.Module:
    """Return equal layers of zeros, whose gradients differ by rank."""
    layers = [torch.nn.Linear(parameters // LAYERS // WIDTH, WIDTH, bias=False, device="meta") for _ in range(LAYERS)]
    model = torch.nn.Sequential(*layers).to_empty(device="cpu")
    torch.manual_seed(decentral.rank())
    gradient = torch.randn(layers[0].weight.shape)
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
        parameter.grad = gradient
    return model


def take_steps(optimizer: GossipOptimizer, steps: int) -> None:
    for _ in range(steps):
        optimizer.begin_round()
        sleep(STEP_S)
        optimizer.step()


def main(parameters: float = 124e6, budget: float = 0.1) -> None:
    decentral.init("gloo")
    model = build_model(int(parameters))
    algorithm = {"name": "streaming", "budget": budget}
    model, optimizer = decentral.wrap(
        model, torch.optim.SGD(model.parameters(), 1e-3), algorithm=algorithm, topology="auto"
    )
    take_steps(optimizer, WARM_UP_STEPS)
    streams = list_wrapped(model)[0].rounds.state.mixer
    averages_before = streams.averages
    began = monotonic()
    take_steps(optimizer, MEASURED_STEPS)
    passes = (streams.averages - averages_before) / len(streams.averaged_s)
    step_s = (monotonic() - began) / MEASURED_STEPS
    if decentral.rank() == 0:
        print(f"a pass takes {MEASURED_STEPS / passes:.1f} steps of {step_s:.2f} s")  # noqa: T201
    decentral.shutdown()


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
