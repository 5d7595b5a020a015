"""Turns the runs into a Markdown table and SVG bar charts."""

import json
import statistics
from dataclasses import dataclass, field
from pathlib import Path

from loads import Report
from plan import P50, P99, RATE, ROWS, SYSTEMS

PLOTS = {RATE: "throughput.svg", P50: "p50.svg", P99: "p99.svg"}
FAULTS = ("errors", "unresolved", "unsent")


def value(report: Report, figure: str) -> float:
    if figure == RATE:
        return float(report["publish"]["records_per_second"])
    return float(report["ack_ms"]["p50" if figure == P50 else "p99"])


def shown(number: float) -> str:
    """At least three significant digits."""
    return f"{number:,.{0 if number >= 100 else 1 if number >= 10 else 2}f}"


@dataclass
class Results:
    # The lines above the table.
    setup: list[str]
    # The report of each round, by row and system.
    runs: dict[str, dict[str, list[Report]]] = field(default_factory=dict)

    def add(self, row: str, system: str, report: Report) -> None:
        self.runs.setdefault(row, {}).setdefault(system, []).append(report)

    def has_failures(self) -> bool:
        return any("failed" in report for row in self.runs.values() for rounds in row.values() for report in rounds)

    def write(self, directory: Path) -> None:
        plots = {file: svg for figure, file in PLOTS.items() if (svg := self._plot(figure))}
        images = [f"![{figure}]({file})" for figure, file in PLOTS.items() if file in plots]
        files = {
            "compare.md": "\n\n".join([self.markdown(), *images]),
            "compare.json": json.dumps({"setup": self.setup, "runs": self.runs}),
            **plots,
        }
        for file, text in files.items():
            (directory / file).write_text(text + "\n")

    def markdown(self) -> str:
        lines = [*self.setup, "", "| load | figure | system | median | rounds | Busbar / system |"]
        lines.append("|---|---|---|---:|---|---:|")
        for row, systems in self.runs.items():
            title = ROWS[row].title
            for figure in ROWS[row].figures:
                for index, system in enumerate(sorted(systems, key=list(SYSTEMS).index)):
                    cells = [title, figure if index == 0 else "", *self._cells(row, figure, system)]
                    lines.append(f"| {' | '.join(cells)} |")
                    title = ""
        notes = self._notes()
        return "\n".join([*lines, "", *notes] if notes else lines)

    def _values(self, row: str, figure: str, system: str) -> list[float]:
        return [value(report, figure) for report in self.runs[row][system] if "failed" not in report]

    def _cells(self, row: str, figure: str, system: str) -> list[str]:
        values = self._values(row, figure, system)
        cells = [SYSTEMS[system].title, shown(statistics.median(values)) if values else "-"]
        cells.append("; ".join(map(shown, values)))
        pairs = zip(self.runs[row].get("busbar", []), self.runs[row][system], strict=False)
        valid = [(value(a, figure), value(b, figure)) for a, b in pairs if "failed" not in a and "failed" not in b]
        ratios = [ours / theirs for ours, theirs in valid if theirs]
        if system == "busbar" or not ratios:
            return [*cells, ""]
        return [*cells, f"{statistics.median(ratios):.2f}"]

    def _notes(self) -> list[str]:
        notes = []
        for row, systems in self.runs.items():
            for system, rounds in systems.items():
                for number, report in enumerate(rounds, 1):
                    faults = ", ".join(f"{report[key]:,} {key}" for key in FAULTS if report.get(key))
                    if note := report.get("failed", faults):
                        notes.append(f"- {ROWS[row].title}; {SYSTEMS[system].title}; round {number}: {note}")
        return notes

    def _plot(self, figure: str) -> str | None:
        """A group of bars for each row. Each group has its own linear scale, because rows differ by far."""
        width, left, longest, line = 760, 220, 460, 22
        parts, y = [f'<text x="10" y="24" font-size="18">{figure}</text>'], 34
        for row in (row for row in self.runs if figure in ROWS[row].figures):
            values = {system: self._values(row, figure, system) for system in SYSTEMS if system in self.runs[row]}
            medians = {system: statistics.median(rounds) for system, rounds in values.items() if rounds}
            y += line + 6
            parts.append(f'<text x="10" y="{y}" font-weight="bold">{ROWS[row].title}</text>')
            for system, median in medians.items():
                y += line
                length = longest * median / (max(medians.values()) or 1)
                parts += [
                    f'<text x="{left - 8}" y="{y}" text-anchor="end">{SYSTEMS[system].title}</text>',
                    f'<rect x="{left}" y="{y - 13}" width="{length:.1f}" height="16" fill="{SYSTEMS[system].color}"/>',
                    f'<text x="{left + length + 6:.1f}" y="{y}">{shown(median)}</text>',
                ]
        if len(parts) == 1:
            return None
        head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{y + line}" '
        head += 'font-family="sans-serif" font-size="13">'
        return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>"])
