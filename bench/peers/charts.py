"""Bar charts of the comparison, as SVG that follows the reader's light or dark colours."""

from __future__ import annotations

from collections.abc import Mapping
from html import escape
from itertools import groupby
from pathlib import Path
from typing import Final

from bench.peers.entrants import STORES, System

CHARTS: Final = {
    "tasks-a-second.svg": ("drain", "per_s", "Tasks a second: more is better"),
    "processor-time.svg": ("drain", "cpu_us", "Processor microseconds a task, worker and store: less is better"),
    "submit-to-start.svg": ("start", "p50_ms", "Milliseconds from submit to start: less is better"),
    "step.svg": ("steps", "p50_ms", "Milliseconds a step: less is better"),
    "signal.svg": ("signal", "p50_ms", "Milliseconds from a signal until the run goes on: less is better"),
    "workflow.svg": ("calls", "p50_ms", "Milliseconds for a run that calls ten tasks at once: less is better"),
}  # fmt: skip
WIDTH, NAMES, BAR, LINE = 720, 230, 16, 22
STYLE: Final = (
    "text{font:13px system-ui,sans-serif;fill:#1f2933}.title{font-weight:600}.store{fill:#52606d;font-style:italic}"
    "rect{fill:#9aa5b1}.ours{fill:#2563eb}"
    "@media(prefers-color-scheme:dark){text{fill:#e4e7eb}.store{fill:#9aa5b1}rect{fill:#7b8794}.ours{fill:#60a5fa}}"
)


def write(medians: Mapping[str, Mapping[System, Mapping[str, float]]], folder: Path) -> None:
    """Write the pictures of the rows that were measured."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, (row, key, title) in CHARTS.items():
        if row in medians:
            values = {system: figures[key] for system, figures in medians[row].items()}
            (folder / name).write_text(_draw(title, values), encoding="utf-8")


def number(value: float) -> str:
    """Write a figure with a decimal only where it is small."""
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.1f}"


def _draw(title: str, values: Mapping[System, float]) -> str:
    """Draw one bar for each system, under the name of its store."""
    scale = (WIDTH - NAMES - 70) / max(values.values())
    parts, y = [f'<text class="title" x="0" y="16">{escape(title)}</text>'], LINE
    for store, systems in groupby(values, lambda system: system.store):
        parts.append(f'<text class="store" x="{NAMES}" y="{y + 22}">{escape(STORES[store])}</text>')
        y += LINE + 8
        for system in systems:
            width = max(1.0, values[system] * scale)
            kind = ' class="ours"' if system.name.startswith("FlowFabric") else ""
            parts += [
                f'<text x="{NAMES - 8}" y="{y + 13}" text-anchor="end">{escape(system.name)}</text>',
                f'<rect{kind} x="{NAMES}" y="{y}" width="{width:.1f}" height="{BAR}" rx="2"/>',
                f'<text x="{NAMES + width + 6:.1f}" y="{y + 13}">{number(values[system])}</text>',
            ]
            y += LINE
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y}" width="{WIDTH}" role="img" '
        f'aria-label="{escape(title)}"><style>{STYLE}</style>{"".join(parts)}</svg>\n'
    )
