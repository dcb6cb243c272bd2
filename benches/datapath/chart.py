"""Renders the comparison of the encrypted networks as an SVG bar chart."""

from html import escape

from .load import Metric
from .report import number
from .scenarios import ENCRYPTED, PLAIN

PANELS = {
    Metric.TCP: ("One TCP stream, Gb/s", "higher is better"),
    Metric.BUSY_RTT: ("Latency beside a stream, µs", "lower is better"),
    Metric.REDIS: ("Redis GET/s", "higher is better"),
}
# All in pixels.
MARGIN, LABEL_WIDTH, PANEL_WIDTH, LONGEST_BAR = 16, 200, 215, 140
HEADING_HEIGHT, ROW_HEIGHT, BAR_HEIGHT = 60, 28, 18
TEXT, MUTED, ACCENT, NEUTRAL = "#212529", "#6c757d", "#d9480f", "#adb5bd"


def svg(results, peers):
    """Compares our encrypted network with `peers`, which has each peer's version."""
    # Without the suffixes of Debian's packaging.
    releases = {peer: version.split("+")[0].split("-")[0] for peer, version in peers.items()}
    labels = {ENCRYPTED: ENCRYPTED} | {peer: f"{peer} {releases[peer]}" for peer in peers}
    tops = {network: HEADING_HEIGHT + row * ROW_HEIGHT for row, network in enumerate(labels)}
    baseline = BAR_HEIGHT - 4
    elements = [_text(MARGIN, top + baseline, labels[network]) for network, top in tops.items()]
    for column, (metric, (title, hint)) in enumerate(PANELS.items()):
        left = MARGIN + LABEL_WIDTH + column * PANEL_WIDTH
        values = {network: results.median(network, PLAIN, metric) for network in labels}
        elements += [_text(left, 28, title, weight="bold"), _text(left, 46, hint, MUTED)]
        for network, value in values.items():
            top, length = tops[network], value / max(values.values()) * LONGEST_BAR
            colour = ACCENT if network == ENCRYPTED else NEUTRAL
            elements += [
                f'<rect x="{left}" y="{top}" width="{length:.1f}" height="{BAR_HEIGHT}" '
                f'fill="{colour}"/>',
                _text(left + length + 6, top + baseline, number(value)),
            ]
    width = MARGIN + LABEL_WIDTH + len(PANELS) * PANEL_WIDTH
    height = HEADING_HEIGHT + len(labels) * ROW_HEIGHT + MARGIN // 2
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" rx="6" fill="white"/>',
    ]
    return "\n".join([*head, *elements, "</svg>\n"])


def _text(x, y, text, colour=TEXT, weight="normal"):
    return f'<text x="{x:.0f}" y="{y}" fill="{colour}" font-weight="{weight}">{escape(text)}</text>'
