"""One rank of the job that runs the cases of `tree_hook`; the arguments are their names, by default all."""

from tests.integrations import (
    tree_hook_gain,
    tree_hook_gradients,
    tree_hook_habits,
    tree_hook_loads,
    tree_hook_scale,
    tree_hook_settings,
    tree_hook_values,
)
from tests.integrations.tree_hook_ranks import list_cases, run_cases

if __name__ == "__main__":
    modules = (
        tree_hook_settings,
        tree_hook_values,
        tree_hook_gradients,
        tree_hook_loads,
        tree_hook_habits,
        tree_hook_scale,
        tree_hook_gain,
    )
    run_cases(list_cases({name: value for module in modules for name, value in vars(module).items()}))
