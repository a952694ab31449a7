"""A script for every method of the registry, and the reasons of those that `wrap` refuses."""

from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from decentral.config.registry import METHODS, class_of
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import IN_REAL_SECONDS, build_settings

SAVED_AT, ROUNDS = 5, 12
WIRE = "shared-memory"  # whose all-reduce adds in the order of the simulator
NEEDS_SAMPLES, NEEDS_SERVER = "needs access to the samples", "needs a server"
REFUSALS = {
    **dict.fromkeys(("lead-lsvrg", "mime", "mime-lite", "fedga", "gradalign"), NEEDS_SAMPLES),  # full gradients
    **dict.fromkeys(("trust-distillation", "feddf"), NEEDS_SAMPLES),  # predictions for samples that all share
    **dict.fromkeys(("dp-sgd", "diff2", "curriculum"), NEEDS_SAMPLES),  # the gradient or loss of each sample
    **dict.fromkeys(("scaffold", "fedspeed", "fedaware"), f"{NEEDS_SERVER}|{NEEDS_SAMPLES}"),
}
"""Methods that `wrap` does not take, with the reason that they declare."""
ELSEWHERE = {
    name: "needs torch's default process group, which threads cannot have; see test_beside_torch and ddp/"
    for name in METHODS
    if class_of(name).uses_torch_ddp
}


def choose_steps(name: str) -> tuple[int, int]:
    """Return the step at which a method is saved, and its last; it communicates before the first and between both."""
    if class_of(name).is_asynchronous:
        return SAVED_AT, ROUNDS
    section = build_settings(name)["algorithm"]
    options = section if isinstance(section, dict) else {}
    period = options.get("every", getattr(class_of(name), "every", 1)) + options.get("delay", 0)
    return max(3, period + 1), max(5, 2 * period)


def choose_settings(name: str) -> dict[str, Any]:
    _, rounds = choose_steps(name)
    settings = build_settings(name, rounds=rounds, evaluate_every=rounds)
    if isinstance(settings["algorithm"], dict) and settings["algorithm"].get("visits", 1) > 1:
        settings["algorithm"] = settings["algorithm"] | {"tokens": 1}  # which of several comes first is up to timing
    if isinstance(settings["algorithm"], dict) and "every_s" in settings["algorithm"]:  # real seconds in `wrap`
        settings |= {"algorithm": settings["algorithm"] | IN_REAL_SECONDS, "clock": {"gradient_s": 0.01}}
    schedule = {"name": "cosine", "rounds": settings["rounds"] + 1}
    unwrappable = ("participation", "order", "regularizers", "sparsity", "batch_policy")
    settings = {key: value for key, value in settings.items() if key not in unwrappable}
    return settings | {"optimizer": {"lr": 0.05, "weight_decay": 0.01, "schedule": schedule}}


class Script:
    """What a user would write for the experiment, on one rank."""

    def __init__(self, session: Session, prepared: PreparedRun, settings: dict[str, Any]) -> None:
        task, rank, factory = prepared.training_task, session.world.rank, prepared.optimizer_factory
        self.model, self.loss = task.build_module(), task.data.loss
        self.batches = task.build_batches(rank)
        arguments = {key: settings[key] for key in ("algorithm", "topology")}
        samples = len(task.shards[rank]) or 1
        optimizer = factory.constructor(self.model.parameters(), **factory.options)
        _, self.optimizer = session.wrap(self.model, optimizer, seed=task.seed, samples=samples, **arguments)
        assert factory.lr_factor is not None
        self.scheduler = LambdaLR(self.optimizer, factory.lr_factor)
        self.wrapped = session.find_wrapped(self.model)
        self.parts: list[Any] = [self.model, self.optimizer, self.scheduler, self.wrapped]

    def train(self, steps: int, start: int | None = None) -> None:
        for _ in self.optimizer.steps(steps, start=start, scheduler=self.scheduler):
            inputs, targets = self.batches.next()

            def closure(inputs: Tensor = inputs, targets: Tensor = targets) -> Tensor:
                self.optimizer.zero_grad()
                loss = self.loss(self.model(inputs), targets)
                loss.backward()  # type: ignore[no-untyped-call]
                return loss

            self.optimizer.step(closure)

    def average(self) -> Tensor:
        with self.wrapped.use_average(patience_s=20.0):
            return flat_parameters(self.model)
