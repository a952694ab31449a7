"""Once a method of an experiment is refused, finds all further refusals, so that the user can mend them together."""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from decentral.config import Optimizer
from decentral.config.refusals import RefusedMethodsError, UnfitGraphError
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, DecentralError, MissingEnvironmentError
from decentral.experiment.training.task import Task


@dataclass(frozen=True)
class RefusalSearch:
    """The stages in which an experiment's methods are prepared; each may raise a ConfigError.

    What the environment lacks is passed over here. It is reported when the file is mended.

    Args:
        plan: makes those checks of a method that need no data and no model.
        build_task: loads the data and builds the model, which all methods share.
        prepare: makes all checks of a method.
    """

    plan: Callable[[ResolvedMethod], object]
    build_task: Callable[[], Task]
    prepare: Callable[[ResolvedMethod, Task], object]

    def complete(self, error: ConfigError, methods: Sequence[ResolvedMethod], task: Task | None) -> RefusedMethodsError:
        """Return one error for all methods that are refused.

        Args:
            error: of the first of the methods; the others have not been tried.
            task: None if it has not been built yet.
        """
        first, *others = methods
        with warnings.catch_warnings(action="ignore"):  # they would bury the errors
            errors = self._add_graph_error(first, error)
            if task is None and others:
                try:
                    task = self.build_task()
                except ConfigError as task_error:
                    errors += [(method.label, task_error) for method in methods]
                except MissingEnvironmentError:
                    task = None
            for method in others:
                errors += self._list_errors(method, task)
        return RefusedMethodsError.from_errors(errors)

    def _list_errors(self, method: ResolvedMethod, task: Task | None) -> list[tuple[str, ConfigError]]:
        """List the errors of a method, each with its label; without a task, only those that need none."""
        try:
            if task is None:
                self.plan(method)
            else:
                self.prepare(method, task)
        except ConfigError as error:
            return self._add_graph_error(method, error)
        except MissingEnvironmentError:
            return []
        return []

    def _add_graph_error(self, method: ResolvedMethod, error: ConfigError) -> list[tuple[str, ConfigError]]:
        """Return a method's error, and that of its graph if an error of its optimizer has hidden it."""
        errors = [(method.label, error)]
        if isinstance(error, UnfitGraphError):
            return errors
        try:
            self.plan(replace(method, optimizer=Optimizer()))
        except DecentralError as further_error:
            if isinstance(further_error, UnfitGraphError):
                errors.append((method.label, further_error))
        return errors
