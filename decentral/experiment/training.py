"""Lets `torch.load` read the built-in models that `torch.save` pickled whole under releases 0.2 to 0.5.

Such a file names the module of each layer's class. Only pickle imports this module.
"""

import sys

from decentral.experiment.tasks import language_models, models, resnet

sys.modules[f"{__name__}.language_models"] = language_models
sys.modules[f"{__name__}.models"] = models
sys.modules[f"{__name__}.resnet"] = resnet
