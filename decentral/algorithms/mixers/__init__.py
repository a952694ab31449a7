"""Mixers: how a node brings its model together with those of its neighbors. `config.registry.MIXERS` names them.

Begin with the interface in `mixer`, and then read `exact`, the simplest mixer. Most mixers have one file; the two that
average the model fragment by fragment are in `decentral.algorithms.streaming`.
"""
