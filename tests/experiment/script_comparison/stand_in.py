"""Stands in for a training script: writes what a rank of one would, in no time.

Steps of `ddp` take 2 ms, and those of other methods 1 ms, so that the accuracy, which grows by a thousandth with each
step, arrives twice as late. A learning rate multiplies its growth, and steps are shorter with a longer period.
"""

import json
import os
import sys

wanted = json.loads(os.environ["DECENTRAL_MEASUREMENT"])
algorithm = os.environ.get("DECENTRAL_ALGORITHM", "dsgd")
options = json.loads(algorithm) if algorithm.startswith("{") else {"name": algorithm}
rate = float(os.environ.get("DECENTRAL_LR", "1").removeprefix("x"))
if algorithm == "none":
    sys.exit("ValueError: no data for none")
step_s, steps = 0.002 if algorithm == "ddp" else 0.001 / options.get("every", 1), wanted["steps"] or 1000
for rank in range(2):
    reports = [
        {"event": "report", "seconds": step * step_s, "step": step, "values": {"accuracy": rate * step / 1000}}
        for step in range(0, steps + 1, 100)
    ]
    events = [
        {"event": "method", "method": f"{options['name'].upper()}()", "size": 2, "host": "here", "cores": 64},
        {"event": "start", "time": 0.0},
        *reports,
        {"event": "end", "steps": steps, "seconds": steps * step_s, "step_s": step_s, "waited_s": 0.0, "bytes": 8.0},
    ]
    lines = "".join(json.dumps(event) + "\n" for event in events)
    with open(f"{wanted['folder']}/rank-{rank}.jsonl", "w") as file:
        file.write(lines)
print("acc:", rate)  # noqa: T201
