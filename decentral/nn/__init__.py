"""Changes to a model that need nothing but torch: regularizers, sparsity, and weight matching."""
