"""Builds a method, and checks it against its optimizer, its graph and the transport, before anything is trained.

Experiments and `decentral.wrap` both plan here. Begin with `plan_node` in `node_plan.py`. It uses `method_loading.py`
to build and check a method, and `graph_fit.py` to fit the method to its graph. `method_trial*.py` and
`method_source_checks.py` look for mistakes in a user's own method. `consensus_step.py` and `stream_plans.py` let all
ranks agree on what `auto` stands for.
"""
