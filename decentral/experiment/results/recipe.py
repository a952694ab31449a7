"""The settings by which a method steps, recorded so that a verdict can say where two methods differ in more."""

from decentral.experiment.results.document import Document


class Recipe(Document):
    """Optimizer, momentum and batch of a method."""

    optimizer: str
    """Class of the local optimizer, such as `SGD`."""
    lr: float
    momentum: float
    """That of the optimizer, Adam's first beta, or the method's own, whichever is larger."""
    outer_momentum: float
    """Momentum on the way between two averages."""
    batch_size: float
    """Samples of a node in one step of its optimizer, at the beginning; the mean over the nodes."""
    grows_batch: bool
