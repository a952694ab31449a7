"""What a report leaves in its folder."""

from pydantic import BaseModel

PAGE_FILE = "report.html"
PAPER_FOLDER = "report-files"
RECORD_FILE = ".report"


class RenderedFigure(BaseModel, frozen=True, ser_json_bytes="base64", val_json_bytes="base64"):
    """A figure of a report; a small one has no `pdf`."""

    name: str
    title: str
    svg: str
    pdf: bytes


RenderedFigures = dict[str, RenderedFigure]
"""By name."""


class Record(BaseModel):
    """The content of `RECORD_FILE`, by which the next report of a folder saves work.

    Attributes:
        origin: a digest of the results and the code from which the report was made.
        outputs: a digest of its files, and of the plots that were asked for.
    """

    origin: str
    outputs: str = ""
    figures: RenderedFigures = {}
