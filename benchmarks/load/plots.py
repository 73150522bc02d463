"""Draw the manual's plots of overload and scale-out."""

import math
from pathlib import Path
from statistics import median
from typing import Any

from matplotlib.figure import Figure

from benchmarks.load.overload import DEADLINE_S, SERVICES
from benchmarks.load.targets import SCALING

_GUIDE = {"color": "gray", "linestyle": ":"}
_MARKERS = "os^"


def draw_overload(found: dict[str, Any], path: Path) -> None:
    figure = Figure((9, 3.6), layout="constrained")
    goodput, latency = figure.subplots(1, 2)
    for (role, service), marker in zip(SERVICES.items(), _MARKERS, strict=True):
        curve = found[f"overload-{role}"]
        loads, steps = list(map(float, curve["steps"])), curve["steps"].values()
        shares = [step["goodput_per_s"] / curve["capacity_per_s"] for step in steps]
        goodput.plot(loads, shares, marker=marker, label=service.title, clip_on=False)
        latency.plot(loads, [step["p99_ms"] or math.nan for step in steps], marker=marker)
    goodput.plot([0, 1, 3], [0, 1, 1], label="capacity", **_GUIDE)
    latency.plot([0, 3], [1_000 * DEADLINE_S] * 2, label="deadline", **_GUIDE)
    goodput.set(title="Goodput", ylabel="goodput ÷ capacity")
    latency.set(title="Latency of the successful requests", ylabel="p99, ms")
    for axes in figure.axes:
        axes.set_xlabel("offered load ÷ capacity")
    _save(figure, path, legend_columns=2)


def draw_scale_out(found: dict[str, Any], path: Path) -> None:
    figure = Figure((9, 3.6), layout="constrained")
    for role, axes in zip(SCALING, figure.subplots(1, 2), strict=True):
        for (title, rates), marker in zip(found[f"scale-{role}"].items(), _MARKERS, strict=False):
            sizes, rounds = list(map(int, rates)), list(rates.values())
            medians = list(map(median, rounds))
            axes.plot(sizes, medians, marker=marker, label=title)
            axes.fill_between(sizes, list(map(min, rounds)), list(map(max, rounds)), alpha=0.15)
            (guide,) = axes.plot(sizes, [medians[0] * n / sizes[0] for n in sizes], **_GUIDE)
        guide.set_label("linear scaling")
        axes.set(title=role.title(), xlabel=f"{role} nodes", ylabel="per second", xticks=sizes)
        axes.yaxis.set_major_formatter("{x:,.0f}")
    _save(figure, path, legend_columns=1)


def _save(figure: Figure, path: Path, legend_columns: int) -> None:
    for axes in figure.axes:
        axes.set_ylim(0, 1.25 * axes.get_ylim()[1])  # The legend needs the space at the top.
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, loc="upper left", ncols=legend_columns)
    figure.savefig(path, dpi=120)
