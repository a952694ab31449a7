"""What a node sends over its links: exchanges in rounds, and messages, pushes and responses at any time.

Begin with `exchanges.py`; the other three kinds share the `Channel` of `channel.py`.
"""
