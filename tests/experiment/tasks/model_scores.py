"""Score a model apart from its run."""

from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.scoring.evaluation import score
from decentral.runtime.averaged_model import StateDict


def scored(ready: PreparedRun, model: StateDict) -> tuple[float, float]:
    module = ready.task.build_module()
    module.load_state_dict(model)
    found = score(module, ready.task.data)
    return found.accuracy, found.loss
