"""A program with every kind of call. As a script it runs on the job's ranks, and saves what each has got."""

import sys
from typing import Any

import torch

import decentral

SETTINGS = [
    {"topology": "ring"},
    {"topology": "one_peer_exponential", "compression": "bf16"},
    {"topology": "star", "compression": {"name": "random-k", "fraction": 0.5, "unbiased": False}},
]


async def program(peer: decentral.ProgramPeer) -> Any:
    value = {"matrix": torch.randn(30, 20), "numbers": [torch.randn(()), torch.randn(5, dtype=torch.float64)]}
    under_way = [await peer.start_mix(torch.randn(call % 2 + 1), f"call {call}") for call in range(40)]
    for _ in range(3):
        value = await peer.mix(value)
        peer.record(tracked=await peer.track(value["matrix"][0]))
    await peer.start_exchange(value)  # nobody waits for it
    late = [await call.wait() for call in (under_way if peer.node % 2 else reversed(under_way))]
    return [
        value,
        late,
        await peer.exchange(value),
        await peer.agree(value),
        await peer.gather(torch.tensor(peer.node)),
    ]


if __name__ == "__main__":
    decentral.init(sys.argv[1])
    runs = [vars(decentral.run_program(program, **settings)) for settings in SETTINGS]
    torch.save(runs, f"{decentral.rank()}.pt")
