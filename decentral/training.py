"""Lets `torch.load` read the built-in language models that `torch.save` pickled whole under release 0.1.

Such a file names the module of each layer's class. Only pickle imports this module.
"""

import sys

from decentral.experiment.tasks import language_models

sys.modules[f"{__name__}.language_models"] = language_models
