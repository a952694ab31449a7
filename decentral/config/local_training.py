"""What a node does alone, whatever its method: keys that stand in the experiment, or in an entry of `compare`."""

from dataclasses import dataclass, fields
from typing import Any

from pydantic_core import to_jsonable_python

from decentral.config.batch_sizes import AdaptiveBatch
from decentral.config.experiment import Experiment, Method
from decentral.config.order import DataOrder
from decentral.config.regularizers import Regularizers
from decentral.config.sparsity import SparsitySection
from decentral.config.weight_matching import Matching


@dataclass(frozen=True)
class LocalTraining:
    """The sections of one method. Each field is a key of both `Experiment` and `Method`, and None if neither has it."""

    regularizers: Regularizers | None = None
    adaptive_batch: AdaptiveBatch | None = None
    weight_matching: Matching | None = None
    order: DataOrder | None = None
    sparsity: SparsitySection | None = None

    @classmethod
    def resolve(cls, entry: Method, experiment: Experiment) -> "LocalTraining":
        """Take each section from a method's entry, or else from the experiment."""
        keys = [field.name for field in fields(cls)]
        return cls(**{key: getattr(experiment if getattr(entry, key) is None else entry, key) for key in keys})

    @property
    def sections(self) -> dict[str, Any]:
        """The sections by key."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def to_document(self) -> dict[str, Any]:
        """Return the sections as a JSON document."""
        return {key: to_jsonable_python(section) for key, section in self.sections.items()}
