"""The entry of one node alone in a comparison."""

ONE_NODE = {"algorithm": "allreduce", "nodes": 1}
