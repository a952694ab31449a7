"""Mixers: how a node brings its model together with those of its neighbors. `registry.MIXERS` names them."""
