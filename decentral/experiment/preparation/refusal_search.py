"""Collects the errors of all methods of an experiment, so that the user can fix them together.

A method is refused if preparing it raises a ConfigError. `prepare_all` starts this search at the first refusal.
"""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from decentral.config import Optimizer
from decentral.config.refusals import RefusedMethodsError, UnfitGraphError
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, DecentralError, MissingEnvironmentError
from decentral.experiment.tasks.task import Task


@dataclass(frozen=True)
class RefusalSearch:
    """Runs the stages of preparation for the remaining methods, and collects their ConfigErrors.

    A MissingEnvironmentError is ignored here. The user sees it after fixing the experiment file.

    Args:
        plan: runs the checks of a method that need neither data nor a model.
        build_task: loads the data and builds the model, which all methods share.
        prepare: runs all checks of a method.
    """

    plan: Callable[[ResolvedMethod], object]
    build_task: Callable[[], Task]
    prepare: Callable[[ResolvedMethod, Task], object]

    def complete(self, error: ConfigError, methods: Sequence[ResolvedMethod], task: Task | None) -> RefusedMethodsError:
        """Return one error for all methods that are refused.

        Args:
            error: the error of `methods[0]`.
            methods: the refused method, followed by the methods that have not been tried yet.
            task: the task that all methods share; None if it has not been built yet.
        """
        first, *others = methods
        with warnings.catch_warnings(action="ignore"):  # warnings would bury the errors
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
        """Return a method's errors, each with the method's label. Without a task, only `plan` is checked."""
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
        """Return a method's error, followed by an `UnfitGraphError` if the first error has hidden one.

        The optimizer is checked before the graph, so the method is planned again with the default optimizer.
        """
        errors = [(method.label, error)]
        if isinstance(error, UnfitGraphError):
            return errors
        try:
            self.plan(replace(method, optimizer=Optimizer()))
        except DecentralError as further_error:
            if isinstance(further_error, UnfitGraphError):
                errors.append((method.label, further_error))
        return errors
