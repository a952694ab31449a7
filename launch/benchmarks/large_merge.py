"""Time and bits of the final average of large models, which a few random steps have moved apart.

sudo .venv/bin/python launch/netlab torchrun --hosts 2 --rate 200mbit -- -m launch.benchmarks.large_merge
"""

import torch

import decentral

LAYERS, WIDTH, STEPS = 31, 2000, 3


def main() -> None:
    decentral.init("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    optimizer = torch.optim.SGD(model.parameters(), lr=2e-4)
    algorithm = {"name": "streaming", "keep_optimizer": True, "bits": 2}
    model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology="complete")
    torch.manual_seed(1 + decentral.rank())
    for _ in range(STEPS):
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        optimizer.step()
    decentral.finish_steps(model)  # so that no fragment counts
    before = decentral.stats(optimizer)
    with decentral.evaluate_averaged(model):
        after = decentral.stats(optimizer)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    bits = 8 * (after["bytes_sent"] - before["bytes_sent"]) / parameters
    print(f"rank {decentral.rank()}: {after['waited_s'] - before['waited_s']:.1f} s, {bits:.1f} bits per parameter")
    decentral.shutdown()


if __name__ == "__main__":
    main()
