"""What runs one node under every loop: its plan, and the `Node` that takes its steps."""
