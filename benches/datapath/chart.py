"""Renders the comparison of the encrypted networks as an SVG bar chart."""

from html import escape

from .load import Metric
from .report import number
from .suites import ENCRYPTED

RATE, LATENCY = "{}; higher is better", "{} beside a stream; lower is better"
# Rows of panels. Each has a suite, a metric, a title and a subtitle.
PANELS = (
    (
        ("applications", Metric.TCP, "Idle host: one TCP stream", RATE.format("Gb/s")),
        ("applications", Metric.LOADED_RTT, "Idle host: latency", LATENCY.format("µs")),
        ("applications", Metric.REDIS, "Idle host: Redis", RATE.format("GET/s")),
    ),
    (
        ("busy", Metric.TCP, "Busy host: one TCP stream", RATE.format("Gb/s")),
        ("busy", Metric.LOADED_RTT, "Busy host: latency", LATENCY.format("µs")),
        ("slow-20", Metric.STREAM_PING, "20 Mb/s link: latency", LATENCY.format("ms")),
    ),
)
# All in pixels.
MARGIN, LABEL_WIDTH, PANEL_WIDTH, LONGEST_BAR = 16, 185, 230, 150
HEADING_HEIGHT, ROW_HEIGHT, BAR_HEIGHT, BASELINE = 60, 28, 18, 14
TEXT, MUTED, ACCENT, NEUTRAL = "#212529", "#6c757d", "#d9480f", "#adb5bd"


def svg(measured):
    """Compares our encrypted network with the peers. `measured` has the results by suite."""
    labels = {ENCRYPTED: ENCRYPTED}
    for results in measured.values():
        for peer, version in results.facts["peers"].items():
            # Without the suffixes of Debian's packaging.
            labels[peer] = f"{peer} {version.split('+')[0].split('-')[0]}"

    panel_height = HEADING_HEIGHT + len(labels) * ROW_HEIGHT
    elements = []
    for row, panels in enumerate(PANELS):
        top = row * panel_height
        bars = {name: top + HEADING_HEIGHT + n * ROW_HEIGHT for n, name in enumerate(labels)}
        elements += [_text(MARGIN, y + BASELINE, labels[name]) for name, y in bars.items()]
        for column, (suite, metric, title, subtitle) in enumerate(panels):
            left = MARGIN + LABEL_WIDTH + column * PANEL_WIDTH
            elements.append(_text(left, top + 28, title, weight="bold"))
            elements.append(_text(left, top + 46, subtitle, MUTED))
            elements += _bars(left, bars, measured.get(suite), metric)

    width = MARGIN + LABEL_WIDTH + len(PANELS[0]) * PANEL_WIDTH
    height = len(PANELS) * panel_height + MARGIN // 2
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" rx="6" fill="white"/>',
    ]
    return "\n".join([*head, *elements, "</svg>\n"])


def _bars(left, tops, results, metric):
    values = {network: results and results.summary(network, metric) for network in tops}
    for network, value in values.items():
        top = tops[network]
        if not value:
            yield _text(left, top + BASELINE, "not measured", MUTED)
            continue
        length = value / max(filter(None, values.values())) * LONGEST_BAR
        colour = ACCENT if network == ENCRYPTED else NEUTRAL
        size = f'width="{length:.1f}" height="{BAR_HEIGHT}"'
        yield f'<rect x="{left}" y="{top}" {size} fill="{colour}"/>'
        yield _text(left + length + 6, top + BASELINE, number(value))


def _text(x, y, text, colour=TEXT, weight="normal"):
    return f'<text x="{x:.0f}" y="{y}" fill="{colour}" font-weight="{weight}">{escape(text)}</text>'
