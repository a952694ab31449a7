"""Lets `torch.load` read the wrapped models that `torch.save` pickled whole under release 0.1.

Such a file names a function in `decentral.wrapping.wrapped`. Only pickle imports this module.
"""

import sys

from decentral.integrations.loop import wrapped

sys.modules[f"{__name__}.wrapped"] = wrapped
