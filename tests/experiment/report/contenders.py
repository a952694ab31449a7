"""Made-up methods for a verdict."""

from tests.experiment.report.sketches import Sketch

SIX = [*range(6)]
OURS = Sketch("ours", topology="ring", distance=0, round_s=0.01)
DDP = Sketch("DDP", "ddp", distance=0, round_s=0.1)
RIVAL = Sketch("rival", "diloco", distance=0)
