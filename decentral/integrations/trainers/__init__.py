"""What the trainers of other packages need in common, and the parts of the integration with transformers."""
