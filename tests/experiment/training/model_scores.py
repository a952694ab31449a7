"""Score a model apart from its run."""

from decentral.experiment.scoring.evaluation import score
from decentral.experiment.setup.preparation import PreparedRun
from decentral.runtime.averaged_model import StateDict


def scored(ready: PreparedRun, model: StateDict) -> tuple[float, float]:
    module = ready.task.build_module()
    module.load_state_dict(model)
    found = score(module, ready.task.data)
    return found.accuracy, found.loss
