"""Load a file of the gallery."""

from pathlib import Path

from decentral.config.loading import validate_sections
from decentral.topology import gallery


def load(name, nodes, folder=Path(), weights="metropolis", **options):
    return gallery.load(
        validate_sections(topology={"name": name, "weights": weights, **options}).topology, nodes, folder
    )
