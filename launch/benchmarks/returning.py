"""How soon a killed host rejoins: `python -m launch.benchmarks.returning`, as root.

Three hosts of the network lab train with `streaming` and AdamW; a sleep replaces the gradient computation.
docs/results/failures.md has the table.
"""

import re
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import NamedTuple

from decentral.experiment.report.console import print_table
from tests.hosts.hosts import Hosts
from tests.hosts.jobs import VARIABLES, start_again, wait_until
from tests.hosts.streaming_script import SUPERVISE, read_steps

SCRIPT = """\
import time

import torch

import decentral

torch.optim.AdamW([torch.zeros(1)])  # which imports torch's compiler
print("imported at", time.monotonic(), flush=True)
decentral.init({{"survive": True}})
torch.manual_seed(0)
model = torch.nn.Linear({trained} // 1000, 1000, bias=False)
model.frozen = torch.nn.Parameter(torch.ones({frozen}), requires_grad=False)
optimizer = torch.optim.AdamW([model.weight], 1e-4, fused=True)
algorithm = {{"name": "streaming", "outer_momentum": "auto"}}
model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology="auto")
with open("steps-0", "a", buffering=1) as log:
    for step in optimizer.steps(100_000):
        print(step, decentral.stats(optimizer)["living_neighbors"], time.monotonic(), file=log)
        optimizer.zero_grad()
        model(torch.randn(model.in_features)).square().mean().backward()
        optimizer.step()
        time.sleep({step_s})
"""
STATE_BYTES_OF_PARAMETER = 12


class Case(NamedTuple):
    trained: int
    frozen: int
    mbit_s: int
    step_s: float


CASES = Case(10_000, 0, 50, 0.05), Case(1_000_000, 100_000_000, 50, 0.3), Case(20_000_000, 0, 50, 1.5)


def measure(case: Case) -> tuple[str, ...]:
    with TemporaryDirectory() as folder, Hosts(3, Path(folder), [f"--rate={case.mbit_s}mbit"]) as hosts:
        hosts.write("train.py", SCRIPT.format(**case._asdict()))
        hosts.start_ranks(SUPERVISE, **VARIABLES)
        wait_until(lambda: all(len(read_steps(hosts, host)) >= 5 for host in range(3)))
        hosts.kill(2)
        before = [len(read_steps(hosts, host)) for host in range(3)]
        began = monotonic()
        command = start_again(hosts, SUPERVISE, 2, through=1)
        wait_until(lambda: len(read_steps(hosts, 2)) > before[2])
        imported_s = float(re.findall(r"imported at (\S+)", command.output)[0]) - began
        back_s = read_steps(hosts, 2)[before[2]][2] - began
        gaps_s = [
            later[2] - earlier[2]
            for host in (0, 1)
            for earlier, later in pairwise(read_steps(hosts, host)[before[host] :])
        ]
    link_s = 8 * STATE_BYTES_OF_PARAMETER * case.trained / (1e6 * case.mbit_s)
    seconds = imported_s, link_s, imported_s + 3 + 1.3 * link_s, back_s
    steps = f"{sorted(gaps_s)[len(gaps_s) // 2]:.2f}, {max(gaps_s):.2f}"
    return f"{case.trained:,}", f"{case.frozen:,}", *(f"{each:.1f}" for each in seconds), steps


if __name__ == "__main__":
    columns = (
        "trained",
        "frozen",
        "imports, s",
        "state / bandwidth, s",
        "bound, s",
        "time to rejoin, s",
        "others' step, s: median, longest",
    )
    print_table(columns, [*map(measure, CASES)])
