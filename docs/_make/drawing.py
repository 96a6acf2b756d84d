"""Draw the pictures of the docs: panels of matplotlib, joined into one small PNG."""

import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import matplotlib

matplotlib.use("Agg")
import matplotlib.pyplot as plt
from PIL import Image

INK, SOFT, GROUND = "#101010", "#707070", "#ffffff"
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#b97e00", "#3a9bd4")
DPI = 120
MAX_WIDTH = 1400  # pixels; further panels go on the next row
PALETTE_SIZE = 64
STYLE = {
    "font.size": 9,
    "text.color": INK,
    "axes.edgecolor": SOFT,
    "axes.labelcolor": INK,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 9,
    "axes.titlelocation": "left",
    "xtick.color": SOFT,
    "ytick.color": SOFT,
    "xtick.labelcolor": INK,
    "ytick.labelcolor": INK,
    "legend.frameon": False,
}

Panels = list[Image.Image]


@contextmanager
def panel(panels: Panels, width: float = 3.7, height: float = 2.6) -> Iterator[plt.Axes]:
    """Yield axes of this size in inches, and append what is drawn on them to ``panels``."""
    with matplotlib.rc_context(STYLE):
        figure, axes = plt.subplots(figsize=(width, height), layout="constrained")
        yield axes
        data = io.BytesIO()
        figure.savefig(data, format="png", dpi=DPI)
        plt.close(figure)
    panels.append(Image.open(data))


def save_panels(panels: Panels, path: Path) -> None:
    """Write panels of equal size side by side, in full rows."""
    width, height = panels[0].size
    fitting = range(1, max(1, MAX_WIDTH // width) + 1)
    columns = max(count for count in fitting if len(panels) % count == 0)
    whole = Image.new("RGB", (columns * width, len(panels) // columns * height), GROUND)
    for index, one in enumerate(panels):
        whole.paste(one, (index % columns * width, index // columns * height))
    save_image(whole, path)


def save_image(image: Image.Image, path: Path) -> None:
    """Write a PNG with a palette, which takes a third of the space."""
    path.parent.mkdir(parents=True, exist_ok=True)
    reduced = image.convert("RGB").quantize(PALETTE_SIZE, Image.Quantize.MAXCOVERAGE)
    reduced.save(path, optimize=True)
