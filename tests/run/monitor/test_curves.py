"""A node's curves have each point once, across restarts, crashes and rollbacks."""

from __future__ import annotations

from pathlib import Path

from spikemesh.run.monitor.curves.points import FILE_NAME, CurveFile, Point, read_curves


def add(file: CurveFile, name: str, *points: tuple[int, float]) -> list[int]:
    new = file.select_new([Point(num_tokens, {name: value}) for num_tokens, value in points])
    file.write(new)
    return [point.num_tokens for point in new]


def test_late_point_keeps_its_place_and_is_written_once(tmp_path: Path) -> None:
    file = CurveFile(tmp_path)
    assert add(file, "training", (10, 3.0), (20, 2.0)) == [10, 20]
    assert add(file, "validation", (10, 2.5), (10, 2.5)) == [10]
    with (tmp_path / FILE_NAME).open("ab") as torn:
        torn.write(b'{"num_tokens":30,"val')
    assert add(CurveFile(tmp_path), "validation", (10, 2.5), (20, 1.5)) == [20]
    assert read_curves(tmp_path) == {"training": [(10, 3.0), (20, 2.0)], "validation": [(10, 2.5), (20, 1.5)]}


def test_points_after_a_rollback_replace_the_undone_ones(tmp_path: Path) -> None:
    file = CurveFile(tmp_path)
    add(file, "loss", (10, 3.0), (20, 9.0), (30, 9.0))
    file.go_back(10)
    assert add(file, "loss", (10, 3.0), (20, 2.0)) == [20]
    assert read_curves(tmp_path) == {"loss": [(10, 3.0), (20, 2.0)]}
