"""The chart of the README: some rows of the table as bars, in SVG.

It has a background of its own, so it can be read on light and dark pages. Each workload has its own scale,
because their rates differ by a factor of a thousand.
"""

from collections.abc import Iterator
from html import escape

from table import ETCD, OURS, PAGE_ROWS, SQLITE, C, Results, Row, number

# Workloads and their clients.
SHOWN_CELLS = [
    *((workload, 64) for workload in ("insert", "insert~0.5", "transaction", "read", "mix", "kine")),
    *((f"processes-writes-{percent}", 4) for percent in ("0", "1")),
]
SHOWN = [row for cell in SHOWN_CELLS for row in PAGE_ROWS if row[:2] == cell]
HEADING = "Operations per second"
# These differ also in brightness, for readers who cannot tell colours apart.
COLOURS = {OURS: "#0a58a8", C: "#e8912d", SQLITE: "#c3c9d0"}
ETCD_COLOUR = "#5f6b76"
VANISHED = "Milliseconds without writes after the leader vanishes"
WIDTH, MARGIN, BARS_LEFT, BAR_LENGTH_MAX = 760, 16, 270, 410
BARS_TOP, BAR_PITCH, GROUP_PITCH = 68, 14, 54


def names(results: Results) -> dict[str, str]:
    return {OURS: "this library", C: results.c_name, SQLITE: "plain SQLite"}


def rates(results: Results, row: Row) -> dict[str, float | None]:
    return {library: results.median(row.workload, row.clients, library, "rate") for library in COLOURS}


def pauses_ms(results: Results) -> dict[str, float | None]:
    return {library: results.median("vanished", 0, library, "value") for library in (OURS, C, ETCD)}


def alternative(results: Results) -> str:
    """Returns the contents of the chart as a text."""
    ours, c, sqlite = names(results).values()
    rows = (
        f"{row.title}, {row.clients} clients: {' / '.join(map(number, rates(results, row).values()))}"
        for row in SHOWN
    )
    pauses = " / ".join(map(number, pauses_ms(results).values()))
    return f"{HEADING}, for {ours} / {c} / {sqlite}. {'; '.join(rows)}. {VANISHED}, with etcd last: {pauses}."


def text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes}>{escape(words)}</text>'


def bar(x: float, y: float, length: float, library: str) -> str:
    colour = COLOURS.get(library, ETCD_COLOUR)
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{length:.1f}" height="12" fill="{colour}"/>'


def legend(results: Results) -> Iterator[str]:
    for place, (library, name) in enumerate(names(results).items()):
        x = MARGIN + place * 215
        yield bar(x, 40, 12, library)
        yield text(x + 18, 50, f"{name}, {'local' if library == SQLITE else 'three nodes'}")


def group(results: Results, row: Row, top: int) -> Iterator[str]:
    measured = rates(results, row)
    highest = max(rate or 1 for rate in measured.values())
    yield text(MARGIN, top + 16, row.title)
    yield text(MARGIN, top + 32, f"{row.clients} clients", ' font-size="12" fill="#59636e"')
    for place, (library, rate) in enumerate(measured.items()):
        y, length = top + place * BAR_PITCH, (rate or 0) / highest * BAR_LENGTH_MAX
        yield bar(BARS_LEFT, y, length, library)
        weight = ' font-weight="bold"' if library == OURS else ""
        yield text(BARS_LEFT + length + 6, y + 10, number(rate), f' font-size="12"{weight}')


def vanished_group(results: Results, top: int) -> Iterator[str]:
    measured = pauses_ms(results)
    longest = max(pause or 1 for pause in measured.values())
    yield text(MARGIN, top + 16, f"{VANISHED} (less is better)", ' font-size="15" font-weight="bold"')
    for place, (library, pause) in enumerate(measured.items(), 2):
        y, length = top + place * BAR_PITCH, (pause or 0) / longest * BAR_LENGTH_MAX
        yield text(MARGIN, y + 10, names(results).get(library, library))
        yield bar(BARS_LEFT, y, length, library)
        yield text(BARS_LEFT + length + 6, y + 10, number(pause), ' font-size="12"')


def svg(results: Results) -> str:
    vanished_top = BARS_TOP + len(SHOWN) * GROUP_PITCH
    height = vanished_top + 2 * BAR_PITCH + GROUP_PITCH + 4
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    style = 'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" {style}>',
        f"<title>{HEADING}</title>",
        f"<desc>{escape(alternative(results))}</desc>",
        f'<rect width="{WIDTH}" height="{height}" rx="6" fill="#f6f8fa"/>',
        text(MARGIN, 26, HEADING, ' font-size="15" font-weight="bold"'),
        text(WIDTH - MARGIN, 26, "each group has its own scale", ' font-size="12" text-anchor="end"'),
        *legend(results),
    ]
    for place, row in enumerate(SHOWN):
        lines += group(results, row, BARS_TOP + place * GROUP_PITCH)
    return "\n".join([*lines, *vanished_group(results, vanished_top), "</svg>", ""])
